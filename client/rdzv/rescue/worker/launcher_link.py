"""What a worker and its launcher send each other under `rdzvrun --rescue`.

The launcher sends `hold` and `write`. rdzv.rescue.worker.messages has the worker's messages, and
rdzv.rescue.node.active is the other end.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from rdzv.api.links.link import Link, inherited, is_secondary
from rdzv.api.worker import RESCUE_JOB
from rdzv.bare.wire import RESCUE_SOCKET
from rdzv.compat import debug_log, frames, loaded_torch
from rdzv.compat.swallowed import suppress
from rdzv.page import counting, mine
from rdzv.page.layout import Word
from rdzv.rescue.worker import messages
from rendezvousd.common.text import one_line

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

log = debug_log.get_logger("rdzv.rescue")


_WITH_ADAPTER = ("transformers", "lightning", "pytorch_lightning", "torchtitan")
FRAMES = 12  # of a victim's traceback, so that it fits a message
UNEVEN = "its ranks may make different numbers of steps, in DDP's join()"
SPAWNED = (
    "--rescue cannot save a training in processes that the script starts by itself. A failure repeats their steps "
    "since the script's last checkpoint. Let rdzvrun start each rank, with --nproc-per-node"
)
UNNOTICED_STEPS = 20  # of an optimizer, until a script that cannot be rescued is named


class Holding(Protocol):
    """Keeps the last finished step of a training; see rdzv.rescue.worker.stores.store."""

    def answer(self, order: str) -> None: ...
    def arrive(self) -> None: ...
    def must_outlive_error(self) -> bool: ...
    def close(self) -> None: ...
    def give_up(self, why: str) -> None: ...


class _Worker:
    def __init__(self) -> None:
        self.link: Link | None = None
        self.is_served = self.is_used = self.has_joined = False
        self.holder: Holding | None = None
        self.steps = 0
        self.has_branch = False
        self.obstacle = ""  # the last one that was named
        self.said: set[str] = set()
        self.alerted: set[str] = set()  # kinds


_worker = _Worker()
at_success: list[Callable[[], None]] = []  # `script_ends` calls these


def _forget() -> None:
    """A forked child is another worker, or none: that of a data loader."""
    global _worker
    _worker = _Worker()


os.register_at_fork(after_in_child=_forget)


def is_open() -> bool:
    """Return whether this process is a worker under `--rescue`."""
    if _worker.link is None and RESCUE_SOCKET in os.environ:
        address = os.environ[RESCUE_SOCKET]
        if address.count(":") == 2 and (fd := inherited(address)) is not None:
            _worker.link = Link(os.dup(fd))
    return _worker.link is not None


def is_probe() -> bool:
    """Return whether this round must start without its rescue, save nothing, and end at its first update."""
    return bool(_of_job("is_probe"))


def _of_job(field: str) -> Any:
    return json.loads(os.environ.get(RESCUE_JOB) or "{}").get(field)


def send(message: messages.Message) -> None:
    """Send a message, from any thread. Without a launcher, or with one that cannot read it, nothing happens."""
    if not isinstance(message, messages.Vital):
        _worker.is_used = True
    if _is_wanted(message) and is_open() and _worker.link is not None:
        body = messages.encode(message)
        _worker.link.send(body.pop("is"), **body)


def _is_wanted(message: messages.Message) -> bool:
    if isinstance(message, messages.Vital):
        page = mine.page()
        return page is not None and bool(page.words[Word.BAD_NUMBERS])
    if isinstance(message, messages.Snapshots | messages.SnapshotsEnd):
        return os.environ.get("LOCAL_RANK", "0") == "0"
    return True


def alert(kind: str, text: str) -> None:
    """Raise an alert of the job. The kinds are in rendezvousd.common.vitals."""
    _worker.alerted.add(kind)
    send(messages.Alert(kind, text))


def log_on_rank_0(text: str) -> None:
    """Print a line once for the job."""
    _worker.is_used = True
    if os.environ.get("RANK", "0") == "0":
        log.warning("rdzv: %s", one_line(text))


def not_resumed(why: str, *, alert_kind: str = "") -> None:
    """Say why this round does not continue from the last state. Rank 0 calls this.

    With `alert_kind`, an alert replaces the worker's line. A launcher prints only a round's first alert of each kind.
    """
    if not alert_kind or alert_kind in _worker.alerted:
        log_on_rank_0(why)
    if alert_kind:
        alert(alert_kind, why)
    send(messages.NotResumed(why))


def not_checked(why: str) -> None:
    """Say why this rank cannot compare a repeated step. The launcher prints one line for all its workers."""
    send(messages.Checked(0, f"the resume is not checked, because {why}"))


def end_worker(why: str) -> NoReturn:
    """A script could catch any exception, or save a wrong state on its way out."""
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        os.write(2, f"rdzv: {why}\n".encode(errors="replace"))
    os._exit(1)


def refuse(why: str) -> NoReturn:
    """End the job with exit code 2, because its named rescue cannot be exported or cannot get the new settings."""
    option = "--rescue-export" if _of_job("export") else "--rescue-settings=new"
    send(messages.Refuses(f"{option}: {why}"))
    wait_for_stop()


def wait_for_stop() -> NoReturn:
    while True:  # a script could catch any exception, and train
        threading.Event().wait()


def note_branch() -> None:
    """Call this when the script has come to the training for which `refuse` guards."""
    _worker.has_branch = True


def end_script() -> NoReturn:
    """Exit with 0, without the script's handlers, which may save or upload."""
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(0)


def name_obstacle(why: str) -> None:
    """Say that a training cannot be rescued, and what a failure repeats instead."""
    _worker.obstacle = why
    if is_probe():
        return
    if _of_job("export") or (_of_job("has_new_settings") and _of_job("round") == 1 and not _worker.has_branch):
        refuse(f"--rescue cannot resume this training: {why}")
    say_once(
        f"--rescue cannot save this training: {why}. A failure repeats the steps since the script's last checkpoint"
    )


def name_spawned_rank() -> None:
    """Call this in a training without a link. If a worker has started this process, its first rank prints the cost."""
    address = os.environ.get(RESCUE_SOCKET, "").split(":")
    if address[2:] in ([], [str(os.getpid())]):
        return
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_initialized() or dist.get_rank() == 0:
        say_once(SPAWNED)


def start_processes(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the function behind `torch.multiprocessing.spawn`, whose children may never call this package.

    A worker that has trained, or is one of several on its node, starts them for another purpose.
    """
    if not is_open() or _worker.is_used or _worker.steps or os.environ.get("LOCAL_WORLD_SIZE") != "1":
        return stock(*args, **named)
    say_once(SPAWNED)
    _worker.is_used = False  # it may yet train by itself
    address = os.environ.pop(RESCUE_SOCKET)  # so that no child repeats the line
    try:
        return stock(*args, **named)
    finally:
        os.environ[RESCUE_SOCKET] = address


def name_untested(what: str) -> None:
    """Say once that a training is followed, although no test has its layout or its version."""
    say_once(f"--rescue is not tested with {what}. Check that it resumes this training: rdzvrun --rehearse")


def say_once(text: str) -> None:
    """Print a line on rank 0, unless this worker has printed it before."""
    if text not in _worker.said:
        _worker.said.add(text)
        log_on_rank_0(text)


def has_all_workers(size: int) -> bool:
    """Return whether a trainer with this many ranks can be followed. Rank 0 alone may train a small model."""
    if not (has_all := size == int(os.environ.get("WORLD_SIZE", "1"))):
        name_obstacle(f"it has {size} of the job's {os.environ.get('WORLD_SIZE')} workers")
    return has_all


def arm(holder: Holding, training: str) -> None:
    """Let this object answer the launcher from now on."""
    _worker.holder = holder
    if not _worker.is_served and _worker.link is not None:
        _worker.is_served = True
        _worker.link.on("hold", _answer)
        _worker.link.on("write", _answer)
        _worker.link.serve("rdzv-rescue")
    send(messages.Armed(training))


def _answer(order: Body) -> None:
    if (holder := _worker.holder) is not None:  # otherwise the launcher is about to read that it is disarmed
        holder.answer(order["do"])


def disarm(holder: Holding, *, has_given_up: bool = False) -> None:
    if _worker.holder is holder:
        _worker.holder = None
        send(messages.Disarmed(has_given_up, _worker.obstacle if has_given_up else ""))


def note_optimizer_step(optimizer: object) -> None:
    """Name a script that trains without a known trainer or a rescue point. rdzv.bare.hooks calls this.

    In a probe it never returns, so that the script cannot write a checkpoint.
    """
    _worker.steps += 1
    if _worker.steps == 1 and is_open() and is_probe():
        send(messages.Probed())
        threading.Event().wait()
    if (page := mine.page()) is not None:
        page.words[Word.UPDATES] += 1
        if not _worker.is_used and not page.words[Word.CHANGED_AT]:  # nothing else reports its steps
            counting.count_step(optimizer)
    if _worker.steps in (1, UNNOTICED_STEPS) and not _worker.is_used and is_open():
        if framework := _running_trainer():
            name_obstacle(f"the hook for the trainer of {framework} was not called")
        elif _worker.steps == UNNOTICED_STEPS:
            name_obstacle("it has no trainer of Transformers or Lightning, and its loop has no rdzv.batches()")


def _running_trainer() -> str:
    """Return the name and version of the framework whose trainer has made this call. Empty: none has."""
    for frame in frames.stack():
        package = str(frames.globals_of(frame).get("__package__")).partition(".")[0]
        if package in _WITH_ADAPTER and "Trainer" in type(frames.locals_of(frame).get("self")).__name__:
            return f"{package} {getattr(sys.modules.get(package), '__version__', '')}".strip()
    return ""


def enter_join(stock: Callable[[Any], Any], join: Any) -> Any:
    """Stands for `Join.__enter__`. A rank that has run out of data answers only DDP's own collectives, so the exchange
    of the others would wait for ever. All ranks come here between the same two steps."""
    if loaded_torch.is_join_enabled(join):
        _worker.has_joined = True
        if _worker.holder is not None:
            _worker.holder.give_up(UNEVEN)
    return stock(join)


def has_joined() -> bool:
    """Return whether the ranks of this script may make different numbers of steps."""
    return _worker.has_joined


def script_ends(error: BaseException | None) -> None:
    """Keep a worker alive whose script has failed only because another worker did, until the launcher stops it.
    The same goes for one that has raised its own exception, if the step would otherwise be lost.

    rdzv.bare.script calls this. Up to here the exception has taken its usual way, so a script can still handle it.
    """
    if error is None or (isinstance(error, SystemExit) and not error.code):
        for call in at_success:
            call()
    if (holder := _worker.holder) is None:
        return
    if error is None or not (is_secondary(error) or (_is_uncaught(error) and holder.must_outlive_error())):
        holder.close()
        return
    holder.arrive()
    text = "".join(traceback.format_exception(error, limit=-FRAMES))
    with suppress(OSError, ValueError):
        sys.stderr.write(text)
        sys.stderr.flush()
    send(messages.Victim(text))
    threading.Event().wait()


def _is_uncaught(error: BaseException) -> bool:
    """Return whether an exception ends the script. Hydra and others print it, and then exit with 1."""
    if isinstance(error, SystemExit):
        return error.code == 1 and isinstance(error.__context__, Exception)
    return isinstance(error, Exception)
