"""What the gRPC services decide without a connection."""
