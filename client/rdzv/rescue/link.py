"""The socket to the launcher, and the thread that answers it while the training thread may be blocked.

The launcher sends `hold` and `write`. The worker's words are those of RescueWord in rdzv.node.agent.facts, and `uses`
and `victim`. rdzv.node.launcher.rescues is the other end.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import sys
import threading
import traceback
from contextlib import suppress
from typing import Protocol

from rdzv.bare.hooks import RESCUE_SOCKET
from rdzv.bare.wire import Channel, Gone
from rdzv.secondary import looks_like_victim
from rendezvousd.common.text import cut

log = logging.getLogger("rdzv.rescue")

TEXT_MAX = 8000  # bytes of a message
FRAMES = 12  # of a victim's traceback, so that it fits a message
UNNOTICED_STEPS = 20  # of an optimizer, until a script that cannot be rescued is named


class Holder(Protocol):
    """See rdzv.rescue.replica.Replica."""

    def hold(self) -> None: ...
    def write(self) -> bool: ...
    def arrive(self) -> None: ...
    def wait_for_write(self) -> None: ...


class _Link:
    def __init__(self) -> None:
        self.channel: Channel | None = None
        self.is_served = self.is_used = False
        self.sending = threading.Lock()
        self.holder: Holder | None = None
        self.steps = 0


_link = _Link()


def _forget() -> None:
    """A forked child is another worker, or none: that of a data loader."""
    global _link
    _link = _Link()


os.register_at_fork(after_in_child=_forget)


def is_open() -> bool:
    """Return whether this process is a worker under `--rescue`."""
    if _link.channel is None and RESCUE_SOCKET in os.environ:
        with suppress(ValueError, OSError):
            fd, inode, pid = map(int, os.environ[RESCUE_SOCKET].split(":"))
            if pid == os.getpid() and os.fstat(fd).st_ino == inode:
                _link.channel = Channel(socket.socket(fileno=os.dup(fd)))
    return _link.channel is not None


def say(word: str, number: int = 0, text: str = "") -> None:
    """Send a message, from any thread."""
    _link.is_used = True
    if is_open() and _link.channel is not None:
        with _link.sending, suppress(Gone):
            _link.channel.send({"is": word, "number": number, "text": cut(text, TEXT_MAX)})


def tell(text: str) -> None:
    """Print a line once for the job."""
    _link.is_used = True
    if os.environ.get("RANK", "0") == "0":
        log.warning("rdzv: %s", text)


def name_obstacle(why: str) -> None:
    """Say that a training cannot be rescued, and what a failure repeats instead."""
    tell(f"--rescue cannot save this training: {why}. A failure repeats the steps since the script's last checkpoint")


def has_all_workers(size: int) -> bool:
    """Return whether a trainer with this many ranks can be followed. Rank 0 alone may train a small model."""
    if not (has_all := size == int(os.environ.get("WORLD_SIZE", "1"))):
        name_obstacle(f"it has {size} of the job's {os.environ.get('WORLD_SIZE')} workers")
    return has_all


def arm(holder: Holder, training: str) -> None:
    """Let this object answer the launcher from now on."""
    _link.holder = holder
    if not _link.is_served:
        _link.is_served = True
        threading.Thread(target=_serve, name="rdzv-rescue", daemon=True).start()
    say("armed", text=training)


def disarm(holder: Holder) -> None:
    holder.wait_for_write()
    if _link.holder is holder:
        _link.holder = None
        say("disarmed")


def note_optimizer_step() -> None:
    """Name a script that trains without a known trainer or a rescue point. rdzv.bare.hooks calls this."""
    _link.steps += 1
    if _link.steps == UNNOTICED_STEPS and not _link.is_used and is_open():
        name_obstacle("it has no trainer of Transformers or Lightning, and its loop has not called rdzv.rescue_point()")


def is_of_peer(error: BaseException) -> bool:
    """Return whether an exception follows from the failure of another worker."""
    is_success = isinstance(error, SystemExit) and not error.code
    return not is_success and looks_like_victim("".join(traceback.format_exception(error)))


def script_ends(error: BaseException | None) -> None:
    """Keep a worker alive whose script has failed only because another worker did, until the launcher stops it.

    rdzv.bare.script calls this. Up to here the exception has taken its usual way, so a script can still handle it.
    """
    if (holder := _link.holder) is None:
        return
    if error is None or not is_of_peer(error):
        disarm(holder)
        return
    holder.arrive()
    text = "".join(traceback.format_exception(error, limit=-FRAMES))
    with suppress(OSError, ValueError):
        sys.stderr.write(text)
        sys.stderr.flush()
    say("victim", text=text)
    threading.Event().wait()


def _serve() -> None:
    channel = _link.channel
    with suppress(Gone):
        while channel is not None and select.select([channel], [], []):
            for body, _ in channel.receive():
                if (holder := _link.holder) is None:
                    continue  # the launcher is about to read that
                if body["do"] == "hold":
                    holder.hold()
                else:
                    holder.write()
