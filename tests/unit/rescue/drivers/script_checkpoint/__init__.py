"""`rdzv.rescue_point()`."""
