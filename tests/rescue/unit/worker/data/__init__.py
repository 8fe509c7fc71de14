"""The data goes on where it was."""
