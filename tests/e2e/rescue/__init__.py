"""`rdzvrun --rescue`."""
