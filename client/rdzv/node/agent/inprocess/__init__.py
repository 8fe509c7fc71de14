"""The agent's inprocess."""
