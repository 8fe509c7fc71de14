"""The agent's diagnosis."""
