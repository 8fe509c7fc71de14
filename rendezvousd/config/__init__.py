"""The daemon's options, and the files that they name."""
