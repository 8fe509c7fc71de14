"""The places that keep saved steps."""
