"""Jobs whose daemon is hosted, moves, fails or is replaced."""
