"""A script's stored pickles may name this module. None of our modules imports it."""

from rdzv.declared import State
from rdzv.state.declared_values import PerRank

__all__ = ["PerRank", "State"]
