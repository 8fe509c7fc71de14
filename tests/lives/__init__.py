"""A search for faults of `--rescue`: whole lives of whole programs, drawn from seeds. See README.md."""
