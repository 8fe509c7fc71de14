"""What runs in the workers, beside the drawn script."""
