"""The agent's failures."""
