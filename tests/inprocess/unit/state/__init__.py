"""Tensors, modules and `rdzv.State`."""
