"""What a node does next."""
