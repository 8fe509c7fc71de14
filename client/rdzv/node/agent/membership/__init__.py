"""The agent's membership."""
