"""Which daemon leads, and what it does during its term."""
