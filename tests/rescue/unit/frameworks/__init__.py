"""What is particular to a framework."""
