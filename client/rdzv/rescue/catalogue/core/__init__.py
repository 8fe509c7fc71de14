"""The decisions about saved steps. Pure."""
