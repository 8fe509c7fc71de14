"""Launchers and daemons of different versions.

An older daemon ignores fields that it does not know. For most of them this is right. But a launcher whose option needs
the daemon must not run without it, so it names such options in its Spec.
"""

from __future__ import annotations

import rendezvousd
from rendezvousd.core.errors import BadRequest
from rendezvousd.v1 import rendezvous_pb2 as pb

# Options that do nothing, or less, without a daemon that knows them. Add those of a new version here.
KNOWN_OPTIONS = frozenset(
    {
        "--drain-grace",
        "--hang-timeout",
        "--ready-command",
        "--on-daemon-loss=stop",
        "--rdzv-conf=grow=polite",
        "--health-command",
        "--late-seats",
        "--node-multiple",
        "--outage-timeout",
        "--on-event",
        "--bad-hosts-file",
        "--segment-size",
        "--service",
        "--needs",
        "--rescue",  # only launchers of 0.5 name it
    }
)
VERSION_MAX, OPTION_MAX = 50, 100  # characters of them in a text


def check_options(spec: pb.Spec) -> None:
    """Raises BadRequest if the launcher uses an option of a newer version."""
    if unknown := sorted(set(spec.options) - KNOWN_OPTIONS):
        raise BadRequest(
            f"this node has version {spec.version[:VERSION_MAX]} and uses {unknown[0][:OPTION_MAX]}, which rendezvousd "
            f"{rendezvousd.__version__} does not know: upgrade the daemon first, or do not use the option"
        )
