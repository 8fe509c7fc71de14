"""The daemon, and `rdzvctl`."""
