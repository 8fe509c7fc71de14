"""Refuse a launcher that is too old for this daemon, or too new.

An older daemon ignores fields that it does not know. For most of them this is right. But a launcher whose option needs
the daemon must not run without it, so it names such options in its Spec.
"""

from __future__ import annotations

from packaging.version import InvalidVersion, Version

from rendezvousd.common.releases import OLDEST, VERSION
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
        "--resume-args",
        "--node-multiple",
        "--outage-timeout",
        "--on-event",
        "--bad-hosts-file",
        "--segment-size",
        "--service",
        "--needs",
        "${N/world_size}",
    }
)
VERSION_MAX, OPTION_MAX = 50, 100  # characters of them in a text


def check_release(release: str) -> None:
    """Raises BadRequest for a release before OLDEST. A client that names no release is served."""
    try:
        is_too_old = Version(release).release < Version(OLDEST).release
    except InvalidVersion:
        return
    if is_too_old:
        raise BadRequest(
            f"this node has release {release}, and rendezvousd {VERSION} serves {OLDEST} and later: upgrade the node"
        )


def check_options(spec: pb.Spec) -> None:
    """Raises BadRequest if the launcher uses an option of a newer version."""
    if unknown := sorted(set(spec.options) - KNOWN_OPTIONS):
        raise BadRequest(
            f"this node has version {spec.version[:VERSION_MAX]} and uses {unknown[0][:OPTION_MAX]}, which rendezvousd "
            f"{VERSION} does not know: upgrade the daemon first, or do not use the option"
        )
