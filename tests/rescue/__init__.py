"""`--rescue` and `--self-test`."""
