"""The processes that a launcher starts."""
