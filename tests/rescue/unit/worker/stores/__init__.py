"""What keeps the state of a step."""
