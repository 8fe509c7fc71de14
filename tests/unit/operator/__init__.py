"""rdzvctl."""
