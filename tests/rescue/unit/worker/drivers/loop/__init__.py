"""`rdzv.epochs()` and `rdzv.batches()`."""
