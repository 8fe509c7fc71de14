"""The agent's rescue."""
