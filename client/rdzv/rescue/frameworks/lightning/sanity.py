"""The place of this name in release 0.6."""

from rdzv.rescue.observer import SanityChanges as SanityChanges
