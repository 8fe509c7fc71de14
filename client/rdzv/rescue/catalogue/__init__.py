"""The catalogue of saved steps: where they are, whose they are, and which are used or deleted. It has no torch."""
