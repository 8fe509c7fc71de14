"""The agent's work."""
