"""The place of this name up to release 0.5. A script's pickles may have it, and none of our modules imports it."""

from rdzv.declared import State

__all__ = ["State"]
