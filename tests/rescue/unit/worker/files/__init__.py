"""The hidden folder."""
