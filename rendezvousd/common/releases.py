"""Which releases work together. Only this module and the readers of stored data name a release.

a daemon and a launcher     The daemon goes first. It serves no release before OLDEST; see rpc.version_skew
a launcher and its workers  They have one release
two nodes of a job          They may differ. Under --rescue they need the same RESCUE_WIRE; see core.rescue.releases
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

VERSION = "0.14.0"  # the build and `installed_in` read this line
# Raise it only if a change cannot serve that release.
OLDEST: Final = "0.13"
# Raise it with each incompatible change of the messages between workers under --rescue.
RESCUE_WIRE: Final = 7


class MixedReleasesError(Exception):
    """A worker has another release than its launcher."""


def installed_in(package: Path) -> str:
    """Return the release that the folder of a package `rendezvousd` has now, for people. Raises OSError."""
    found = re.search(rb'^VERSION = "(.+?)"', (package / "common/releases.py").read_bytes(), re.MULTILINE)
    return found[1].decode() if found else f"one before {OLDEST}"
