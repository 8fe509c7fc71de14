"""A script's stored pickles may name this module. None of our modules imports it."""

from rdzv.declared import State

__all__ = ["State"]
