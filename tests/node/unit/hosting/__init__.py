"""Which node hosts the daemon."""
