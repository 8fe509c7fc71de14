"""Decide which hosts start, which start again, and how the command ends. Pure."""

from __future__ import annotations

import enum
import signal
from collections.abc import Mapping, Sequence

from rdzv.node.ssh.protocol import Notice
from rendezvousd.common.exit_codes import DRAINED, RUN_AGAIN, USAGE

_OF_SSH = 255  # its exit code for its own errors
_NO_PROGRAM = (126, 127)  # of a shell
_OF_SHUTDOWN = (128 + signal.SIGTERM, 128 + signal.SIGHUP)


class Again(enum.Enum):
    """When a host gets another launcher. The values are for users."""

    SOON = "it starts again"
    AFTER_REBOOT = "it starts again after a reboot"
    NEVER = "it does not start again"


def again(code: int) -> Again:
    """Return when a host gets another launcher, after one has ended with this code while the job goes on.

    Rule "Hosts return": A host gets a new launcher after the loss of its link, and after a signal has ended the last
    one. A launcher that was drained, or has given up its host, is replaced only after the link was lost.
    Why: A reboot must not shrink the job for good, and a restart must not undo an operator's decision.
    Checked in tests/node/unit/ssh/test_course.py.
    """
    if code < 0 or code in _OF_SHUTDOWN:
        return Again.SOON
    return Again.AFTER_REBOOT if code in (RUN_AGAIN, DRAINED) else Again.NEVER


def failure(code: int | None, errors: str, python: str) -> Notice:
    """Return why a link has ended, from the exit code and the stderr of ssh."""
    last = errors.strip().rpartition("\n")[2].strip().rstrip(".") or "the connection has ended"
    if "Host key verification failed" in last:
        why = "has changed" if "HAS CHANGED" in errors else "is unknown"
        return Notice("unfit", f"the host key {why}; log in once with ssh, and check the key")
    if code == _OF_SSH and "Permission denied" in last:
        return Notice("unfit", f"the login is refused: {last}; it must work with a key, and without a prompt")
    if code in _NO_PROGRAM:
        return Notice("unfit", f"no Python at {python}; all hosts need it at this path")
    if "No module named 'rdzv'" in last:
        return Notice("unfit", f"rendezvousd is not installed for {python}")
    return Notice("cut off", last)


def problems(verdicts: Mapping[str, Notice]) -> list[str]:
    """Return one line for each reason why hosts cannot start, with all of them."""
    names_of: dict[str, list[str]] = {}
    for name, verdict in verdicts.items():
        if verdict.kind != "ready":
            names_of.setdefault(verdict.text, []).append(name)
    return [f"{', '.join(names)}: {text}" for text, names in names_of.items()]


def refusal_code(verdicts: Sequence[Notice], min_nodes: int) -> int:
    """Return the exit code if too few hosts are ready. It is RUN_AGAIN if a working network would be enough."""
    return RUN_AGAIN if sum(it.kind != "unfit" for it in verdicts) >= min_nodes else USAGE


def exit_code(of_job: int | None, of_launchers: Sequence[int], signalled: int) -> int:
    """Return the exit code of the command. `of_job`: None if the job has no outcome. `of_launchers`: the last code of
    each host, earliest first. `signalled`: the signal that has stopped the command; 0: none."""
    if signalled and of_job not in (0, DRAINED):  # a worker may fail because its peer has got the signal first
        return DRAINED if DRAINED in of_launchers else 128 + signalled
    if of_job is not None:
        return of_job
    codes = [RUN_AGAIN if code < 0 else code for code in of_launchers] or [RUN_AGAIN]
    return next(filter(None, codes), 0)
