"""The command line of rdzvrun."""
