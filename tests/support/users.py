"""Other users of this host, for tests that run as root."""

from __future__ import annotations

import os
import socket

from tests.support.proxy import Proxy

MISSING = "" if os.geteuid() == 0 else "other users need root"


def as_user(uid: int) -> tuple[str, ...]:
    """Return a command that runs its arguments as this user, who can still use the files of the test."""
    may = "+dac_override"
    return "setpriv", f"--reuid={uid}", f"--inh-caps={may}", f"--ambient-caps={may}"


class UsersProxy(Proxy):
    """A proxy whose connections to the server belong to another user. It needs no second process."""

    def __init__(self, target: int, uid: int) -> None:
        super().__init__(target)
        self._uid = uid

    async def _forward(self, near: socket.socket, far: socket.socket) -> None:
        os.fchown(far.fileno(), self._uid, -1)
        await super()._forward(near, far)
