"""Frameworks and examples without `--rescue`."""
