"""`rdzvrun --wrap`."""
