"""Schedulers and containers, with stand-ins."""
