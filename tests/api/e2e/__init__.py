"""What a script calls in `rdzv`."""
