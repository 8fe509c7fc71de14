"""What works as under torchrun, and torchrun with our daemon."""
