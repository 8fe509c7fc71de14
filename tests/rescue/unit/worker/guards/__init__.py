"""Bad numbers, and replicas that differ."""
