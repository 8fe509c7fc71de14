"""The agent's persistence."""
