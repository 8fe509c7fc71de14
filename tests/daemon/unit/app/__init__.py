"""The process of the daemon."""
