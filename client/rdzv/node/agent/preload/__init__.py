"""The agent's preload."""
