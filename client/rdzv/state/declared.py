"""The place of these names up to release 0.6. A script's pickles may have it, and none of our modules imports it."""

from rdzv.declared import State
from rdzv.state.declared_values import PerRank

__all__ = ["PerRank", "State"]
