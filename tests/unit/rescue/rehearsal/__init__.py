"""`rdzvrun --rehearse`."""
