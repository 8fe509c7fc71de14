"""What the tests share, and the tools of `make lint` and `.ci/run`. The first line of each module names its job."""
