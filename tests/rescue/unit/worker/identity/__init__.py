"""Which earlier training this one continues."""
