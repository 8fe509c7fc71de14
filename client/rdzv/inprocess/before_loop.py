"""Notice a script that asks for its rank, or makes a process group, before `rdzv.rounds()` (`--late-seats`).

A worker that is started without a round has no such values. A missing variable would not always fail: with a default
for RANK, the worker would act as a second rank 0. So each lookup is seen, and such a worker goes no further.
"""

from __future__ import annotations

import os
import threading
from types import FrameType
from typing import TYPE_CHECKING

from rdzv.api.links.link import Link, inherited
from rdzv.api.links.rounds_link import ROUND_UID, VARIABLE
from rdzv.api.worker import OF_ROUND
from rdzv.compat import frames, patching

if TYPE_CHECKING:
    from collections.abc import Iterator

# These use a rank only for their logs, or look it up again when they need it ...
_HARMLESS = ("torch.", "rdzv.", "_rdzv_bare.")
# ... except in these modules.
_NEEDS_ROUND = ("torch.distributed.rendezvous", "rdzv.api.worker", "rdzv.inprocess.saving", "rdzv.api.checkpoints.")
_PLAIN = type(os.environ)


def watch() -> None:
    """Watch the environment of this process until `end`. The launcher calls this as a hook, before the script."""
    pid, address, has_round = os.getpid(), os.environ.get(VARIABLE, ""), ROUND_UID in os.environ
    listed: set[str] = set()  # a copy of the environment reads each variable once, and does not ask for any

    class Watched(_PLAIN):  # type: ignore[misc, valid-type]
        def __iter__(self) -> Iterator[str]:
            listed.update(OF_ROUND if has_round else ())
            return super().__iter__()  # type: ignore[no-any-return]

        def __getitem__(self, name: str) -> str:
            if name in listed:
                listed.discard(name)
            elif name in OF_ROUND and os.getpid() == pid and (need := _need(name, frames.caller())):
                end()
                _report(address, need, waits=not has_round)
            return _PLAIN.__getitem__(self, name)

    patching.replace_class(os.environ, Watched)


def end() -> None:
    """Stop watching, because the script has reached its loop."""
    if type(os.environ).__module__ == __name__:
        patching.replace_class(os.environ, _PLAIN)


def _need(name: str, frame: FrameType) -> str:
    """Return what the code in this frame does with the variable, and where. Empty: it can do without it."""
    callers = [
        (module, f"{os.path.basename(frames.file_of(it))}:{frames.line_of(it)}")
        for it in frames.stack(frame)
        if (module := f"{frames.module_of(it)}") not in ("os", "collections.abc")
    ]
    if not callers or (callers[0][0].startswith(_HARMLESS) and not callers[0][0].startswith(_NEEDS_ROUND)):
        return ""
    place = next((place for module, place in callers if not module.startswith(_HARMLESS)), callers[0][1])
    return f"{'makes a process group' if callers[0][0].startswith('torch.') else f'reads {name}'} at {place}"


def _report(address: str, need: str, *, waits: bool) -> None:
    """`waits`: until the launcher stops this process."""
    if (fd := inherited(address)) is not None:
        link = Link(os.dup(fd))
        link.send("starts", text=need)
        link.close()
        if waits:
            threading.Event().wait()
