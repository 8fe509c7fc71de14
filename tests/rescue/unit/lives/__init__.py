"""The pure parts of tests/lives."""
