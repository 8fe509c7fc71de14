"""Stands in for DeepSpeed in tests of --wrap, because its launcher then starts without the import of torch."""
