"""The place of this name in release 0.6."""

from rdzv.observer import SanityChanges as SanityChanges
