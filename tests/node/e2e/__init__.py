"""The launcher, in whole jobs and with single processes."""
