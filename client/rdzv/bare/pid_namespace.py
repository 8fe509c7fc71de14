"""`--isolate=pid`: a PID namespace for everything that the spawner starts. The kernel ends all of its processes when
the spawner ends, for any reason and even if all other processes are dead.

Workers then see only each other in /proc. Without root this needs a user namespace, in which files of other users and
groups appear to belong to no one.
"""

from __future__ import annotations

import ctypes
import errno
import os
import signal

from . import prctl

CLONE_NEWNS = 0x00020000
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
MS_NOSUID, MS_NODEV, MS_NOEXEC = 2, 4, 8
MS_REC, MS_SLAVE = 0x4000, 0x80000

_libc = ctypes.CDLL(None, use_errno=True)


def prepare() -> str:
    """Call in the keeper: put its children into a new PID namespace. Return the error; empty: none."""
    if _libc.unshare(CLONE_NEWPID) == 0:
        return ""
    uid, gid = os.geteuid(), os.getegid()
    if ctypes.get_errno() == errno.EPERM and _libc.unshare(CLONE_NEWPID | CLONE_NEWUSER) == 0:
        try:
            for name, text in (("uid_map", f"{uid} {uid} 1"), ("setgroups", "deny"), ("gid_map", f"{gid} {gid} 1")):
                with open(f"/proc/self/{name}", "w") as file:
                    file.write(text)
        except OSError as refused:
            return _forbidden(f"a user namespace ({refused.strerror})")
        return ""
    return _forbidden(f"a PID namespace ({os.strerror(ctypes.get_errno())})")


def enter() -> str:
    """Call in the first process of the namespace: make it die with the keeper, and mount its own /proc. Return the
    error; empty: none."""
    prctl.prctl(prctl.SET_PDEATHSIG, signal.SIGKILL)
    if (
        _libc.unshare(CLONE_NEWNS)
        or _libc.mount(b"none", b"/", None, MS_REC | MS_SLAVE, None)
        or _libc.mount(b"proc", b"/proc", b"proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, None)
    ):
        return _forbidden(f"its own /proc ({os.strerror(ctypes.get_errno())})")
    return ""


def _forbidden(what: str) -> str:
    return (
        f"--isolate=pid: this system does not permit {what}; it needs root (CAP_SYS_ADMIN) or user namespaces that "
        "are enabled. Without this option, processes are left behind only if three processes die at once"
    )
