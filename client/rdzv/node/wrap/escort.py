"""The parent of one launcher in a wrapped command. It forwards signals, and reports the exit code to the wrapper."""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import socket
from collections.abc import Callable, Sequence

from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.bare.wrapped import variables
from rdzv.node.wrap import link
from rdzv.node.wrap.settings import WrapSettings
from rdzv.node.wrap.signals import Signals, exit_code
from rdzv.node.wrap.translation import ForeignLaunch
from rendezvousd.common.exit_codes import USAGE

NO_WRAPPER = (
    "the `rdzvrun --wrap` of this command has ended: end the script with `wait`, "
    f"or remove an old {variables.SETTINGS} from .deepspeed_env"
)


class LaunchRefused(Exception):
    """The launcher must not start."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def escort(argv: Sequence[str], launch: Callable[[ForeignLaunch, WrapSettings], int]) -> int:
    """Call `launch` in a child. Return its exit code, in the child too. Raises LaunchRefused.

    `argv`: a descriptor that closes with the stand-in, the request, the script and its arguments.
    """
    stand_in, request = int(argv[0]), ForeignLaunch(**json.loads(argv[1]), script=argv[2], args=tuple(argv[3:]))
    settings = WrapSettings(**variables.decoded(os.environ[variables.SETTINGS]))
    signals = Signals([*settings.stop_signals, *settings.other_signals])
    # DeepSpeed starts launchers on other hosts, and stops them itself.
    wrapper = _admitted(settings) if settings.host == link.this_host() else None
    if (launcher := os.fork()) == 0:
        prctl(SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        os.close(stand_in)
        if wrapper is not None:
            wrapper.close()
        signals.unblock()
        return launch(request, settings)
    signals.watch()
    code = _accompany(launcher, signals, settings.stop_signals, stand_in, wrapper)
    if wrapper is not None:
        link.send(wrapper, code)
        while link.receive(wrapper):
            pass
    return code


def _admitted(settings: WrapSettings) -> socket.socket:
    """Return the connection to the wrapper. Raises LaunchRefused."""
    wrapper, reply = link.connect(settings.address), ""
    if wrapper is not None:
        link.send(wrapper, settings.secret)
        reply = link.receive(wrapper)
    if wrapper is None or not reply:
        raise LaunchRefused(USAGE, NO_WRAPPER)
    code, _, reason = reply.partition(" ")
    if int(code):
        wrapper.close()
        raise LaunchRefused(int(code), reason)
    return wrapper


def _accompany(
    launcher: int, signals: Signals, stop_signals: Sequence[int], stand_in: int, wrapper: socket.socket | None
) -> int:
    """Forward signals until the launcher ends, and return its exit code."""
    watched = [signals.fileno(), stand_in, *([] if wrapper is None else [wrapper.fileno()])]
    is_stopping = False
    while not (ended := os.waitpid(launcher, os.WNOHANG))[0]:
        fd = select.select(watched, [], [])[0][0]
        if fd == signals.fileno():
            number = signals.read()[0]
        elif fd == stand_in:
            watched.remove(fd)
            # subprocess.run kills its child after Ctrl-C. A second signal would end the grace of the workers.
            number = 0 if is_stopping else signal.SIGTERM
        elif wrapper is not None and (message := link.receive(wrapper)):
            number = int(message)
        else:
            watched.remove(fd)
            number = signal.SIGKILL  # the wrapper was killed, which is the death of this node
        if number not in (0, signal.SIGCHLD):
            is_stopping = is_stopping or number in stop_signals
            os.kill(launcher, number)
    return exit_code(ended[1])
