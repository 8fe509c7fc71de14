"""The process group of a round, from its forming until nothing uses it any more."""

from __future__ import annotations

import atexit
import copy
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from rdzv.compat import heap, torch_private
from rdzv.inprocess import gloo_sockets, kept_group
from rdzv.inprocess.errors import RoundBroken
from rdzv.state import nccl

log = logging.getLogger("rdzv")

# A group is released when nothing else has used it for this long. gloo's threads are idle by then.
IDLE_S = 1.0
# The script has made its new wrappers when the next group is this old. It should not use an earlier one then.
HELD_S = 30.0
_HELD = (
    "a process group of round %d is still in use, for example by a DDP wrapper or a DeviceMesh that the script keeps: "
    "its threads and sockets stay"
)
_STALE = (
    "rdzv: the script still holds a process group of round %d, whose connections are closed. "
    "Make DDP wrappers, meshes and groups again in each iteration."
)
_HIDDEN = (
    "gloo's sockets are not visible in /proc: sockets that the script opens while a process group is made are closed "
    "when the round breaks"
)
# NCCL's manual allows an abort at any time only for communicators that do not block.
_NONBLOCKING = "TORCH_NCCL_USE_COMM_NONBLOCKING"
POLL_S = 0.005
SIDE_S, SIDE_RANK_S = 20.0, 0.1  # to connect the side group, and more for each rank
_NO_LIMIT = timedelta(days=7)  # for a collective of the side group, whose callers have their own limits


@dataclass(slots=True)
class _Used:
    groups: list[Any]
    store: Any  # C++ keeps only its own half of a store that is written in Python
    round: int
    idle_since: float | None = None
    reported: bool = False

    @property
    def is_held(self) -> bool:
        """Return whether something else refers to one of the groups."""
        return any(heap.is_held_outside(self.groups, at) for at in range(len(self.groups)))


class Groups:
    """The process groups of this process, of one round after the other.

    The last owner of a group must be its Python object. If it is a DDP wrapper, its destructor waits for gloo's threads
    while it holds the GIL, and these threads may be waiting for the GIL. So each group stays here until nothing else
    refers to it. `tidy` may be called from another thread.
    """

    def __init__(self) -> None:
        self.kept: kept_group.KeptGroup | None = None  # if the script has asked for it
        self._earlier: list[_Used] = []
        self._present: list[Any] = []  # also after the script has destroyed them itself
        self._side: list[Any] = []  # torch does not know this group
        self._sockets: set[gloo_sockets.Socket] = set()  # that appeared with the present group
        self._aborts: dict[Any, threading.Thread] = {}  # by group
        self._starting_aborts = threading.Lock()  # two threads do, and one that has not started cannot be joined
        self._put_back_variables: Callable[[], None] | None = None
        self._store: Any = None
        self._round: object = None
        self._is_aborting = False
        self._connecting: threading.Thread | None = None
        self._scripts_hook = self._torchs_hook = sys.excepthook
        self._formed_at = math.inf  # of the present group
        atexit.register(self._leave_alone)

    def form(
        self, backend: str | None, options: dict[str, Any], store: Any, *, survives: bool = True, round_: object = None
    ) -> None:
        """Make the default process group. `store` lives as long as it does. `survives`: this process goes on after the
        failure of another one."""
        if round_ != self._round:
            torch_private.end_checkpoint_process()
        self._store, self._round = store, round_
        before = gloo_sockets.open_sockets()
        self._aborts, self._sockets = {}, set()
        if survives and self._put_back_variables is None:
            self._put_back_variables = nccl.keep_alive({_NONBLOCKING: "1"})
        if not dist.is_initialized():
            # It names the group. torch does not reset it if a group breaks while it is made, and then this process and
            # a new one would wait for each other.
            torch_private.set_group_count(0)
        torch_private.forget_meshes()
        # torch adds a function that prints the rank before each line of a traceback. One is enough.
        if sys.excepthook is self._torchs_hook:
            sys.excepthook = self._scripts_hook
        self._scripts_hook = sys.excepthook
        if options.get(kept_group.OPTION):
            self.kept = self.kept or kept_group.KeptGroup()
            self.kept.form(options)
        elif survives and _is_nccl(backend) and (lazy := _lazy_options(options.get("pg_options"))) is not None:
            # The backend of torch 2.15 and newer makes its communicator in this call otherwise: see `connect`.
            dist.init_process_group(backend, **{**options, "pg_options": lazy})
        elif survives and (gpu := _named_gpu(backend, options)) is not None:
            # With `device_id`, torch makes the communicator in this call, and nothing ends that: see `connect`.
            dist.init_process_group(backend or "nccl", **{**options, "device_id": None})
            dist.group.WORLD.bound_device_id = torch_private.cuda_backend(dist.group.WORLD).bound_device_id = gpu
        else:
            dist.init_process_group(backend, **options)
        self._torchs_hook = sys.excepthook
        self._formed_at, self._present = time.monotonic(), torch_private.all_groups()
        if "gloo" in dist.get_backend_config() and not gloo_sockets.are_visible():
            self._sockets = gloo_sockets.open_sockets() - before
            log.warning(_HIDDEN)

    def connect(self, check: Callable[[], None]) -> None:
        """Make the NCCL communicator of the default group, if it has one. `check` raises an exception if the round is
        over.

        If a worker dies meanwhile, torch waits for it while it holds the lock that an abort needs. So another thread
        waits, and is left behind with its group.
        """
        if "cuda:nccl" not in dist.get_backend_config():
            return
        device, is_needed = default_device(), True
        if device.type == "cpu":  # the script may never use a GPU
            known = torch.tensor([(gpu := _own_gpu()) is not None], dtype=torch.uint8, device="cpu")
            dist.all_reduce(known, dist.ReduceOp.MIN)
            if not known:
                return
            device, is_needed = gpu, False
        group, token, errors = dist.group.WORLD, torch.zeros(1, device="cpu").to(device), []

        def reduce() -> None:
            try:
                torch.cuda.set_device(device)
                dist.all_reduce(token, group=group)
            except RuntimeError as error:
                errors.append(error)

        thread = self._connecting = threading.Thread(target=reduce, name="rdzv-connect", daemon=True)
        thread.start()
        while thread.is_alive():
            check()
            thread.join(POLL_S)
        self._connecting = None
        if errors and is_needed:
            raise errors.pop()

    def form_side(self, check: Callable[[], None]) -> Any:
        """Return another gloo group with the ranks of the default one. Raises ConnectionError if gloo cannot connect.

        It is not made with `new_group`, which would change the names of the script's groups. gloo waits without an end
        for a worker that has died or cannot connect, so another thread waits, and is left behind.
        """
        store = dist.PrefixStore("rdzv/side", torch_private.default_store())
        rank, size, before = dist.get_rank(), dist.get_world_size(), gloo_sockets.open_sockets()
        side, errors = self._side, ["no connection in time"]

        def connect() -> None:
            try:
                side.append(dist.ProcessGroupGloo(store, rank, size, _NO_LIMIT))
            except (RuntimeError, ValueError, RoundBroken) as error:
                errors.append(str(error).partition("\n")[0])

        thread = threading.Thread(target=connect, name="rdzv-connect", daemon=True)
        thread.start()
        until = time.monotonic() + SIDE_S + size * SIDE_RANK_S
        while thread.is_alive() and time.monotonic() < until:
            check()
            thread.join(POLL_S)
        if not side:
            check()
            raise ConnectionError(errors[-1])
        if self._sockets or ("gloo" not in dist.get_backend_config() and not gloo_sockets.are_visible()):
            self._sockets |= gloo_sockets.open_sockets() - before
        return side[0]

    def nccl_error(self) -> str:
        """Return the error that torch's watchdog has found in a communicator. Empty: there is none."""
        return nccl.failure(self._present if torch.cuda.is_initialized() and self._connecting is None else [])

    @property
    def may_be_stale(self) -> bool:
        """Return whether the script may have used the group of an earlier round in the present one."""
        return time.monotonic() < self._formed_at + HELD_S and bool(self._held())

    def _held(self) -> list[int]:
        return [used.round for used in list(self._earlier) if used.idle_since is None and used.is_held]

    def end_collectives(self) -> bool:
        """End all collectives, from another thread than theirs. One call may miss some of gloo's. Return whether an
        abort of NCCL is still running."""
        self._present = torch_private.all_groups() or self._present
        gloo_sockets.shut_down(self._sockets)
        self._abort_nccl()
        return self._is_aborting or any(thread.is_alive() for thread in list(self._aborts.values()))

    def _abort_nccl(self) -> None:
        """Begin to abort the communicators of all groups."""
        if not torch.cuda.is_initialized():
            return
        with self._starting_aborts:
            for group in [group for group in torch_private.all_groups() if group not in self._aborts]:
                self._aborts[group] = nccl.begin_abort(group)

    def destroy(self, round_: int, *, failed: bool = False) -> None:
        """Destroy the default process group and all others. `failed`: some workers may have left their collectives."""
        groups, self._present, self._formed_at = torch_private.all_groups() or self._present, [], math.inf
        if self.kept is not None and self.kept.group in groups:
            groups.remove(self.kept.group)
            if failed:  # the next round needs its threads, which may still be in collectives that nothing waits for
                gloo_sockets.shut_down(self._sockets)
        groups, self._side = groups + self._side, []
        if groups:
            self._earlier.append(_Used(groups, self._store, round_))
        if failed and torch_private.all_groups() and torch.cuda.is_initialized():
            self._is_aborting = True
            self._abort()
            self._is_aborting = False
        if dist.is_initialized():
            dist.destroy_process_group()
        self._aborts = {}  # it would keep them
        if self._put_back_variables is not None:
            self._put_back_variables()
            self._put_back_variables = None

    def _abort(self) -> None:
        """Destroy all groups with NCCL. destroy_process_group() would wait for collectives that never end, and for a
        minute for threads that report the failure."""
        self._abort_nccl()
        if self._connecting is not None:  # its abort ends when torch gives up
            self._connecting = None
            torch_private.forget_all_groups()
            return
        for thread in list(self._aborts.values()):
            thread.join()
        torch_private.abort_all_groups()

    def tidy(self) -> None:
        """Release groups that nothing uses any more, and warn of those that the script keeps."""
        now = time.monotonic()
        self._present = torch_private.all_groups() or self._present
        for used in list(self._earlier):
            if used.is_held:
                used.idle_since = None
                if now >= self._formed_at + HELD_S and not used.reported:
                    used.reported = True
                    log.warning(_HELD, used.round)
            elif used.idle_since is None:
                used.idle_since = now
            elif now >= used.idle_since + IDLE_S:
                self._earlier.remove(used)
                # The destructor waits for collectives, and the caller must not.
                threading.Thread(target=_release, args=(used,), name="rdzv-release", daemon=True).start()

    def explain(self, error: BaseException) -> None:
        """Add a note to the error of a collective if it may have used the group of an earlier round."""
        if held := self._held():
            if sys.version_info >= (3, 11):
                error.add_note(_STALE % held[0])
            else:  # tracebacks show no notes
                log.error(_STALE, held[0])

    def _leave_alone(self) -> None:
        """Let no destructor of a group run while the interpreter ends."""
        for group in [self.kept, *self._side, *(group for used in self._earlier for group in used.groups)]:
            heap.keep_for_ever(group)


def _release(used: _Used) -> None:
    used.groups.clear()  # before its store


def default_device() -> torch.device:
    """Return where the tensors of the default group's collectives must be. All ranks return the same type."""
    backends = dict(it.split(":") for it in dist.get_backend_config().split(","))
    if "cpu" in backends:
        return torch.device("cpu")
    kind = next(iter(backends))
    gpu = _own_gpu() if kind == "cuda" else None
    return gpu or torch.device(kind, getattr(torch, kind).current_device())


def _is_nccl(backend: str | None) -> bool:
    return "nccl" in (backend or "nccl").lower() and torch.cuda.is_available() and dist.is_nccl_available()


def _lazy_options(given: Any) -> Any:
    """Return the script's options for NCCL, changed so that the first collective connects. None: this torch has no
    option for that."""
    options = dist.ProcessGroupNCCL.Options() if given is None else given
    if not hasattr(options, "lazy_init"):
        return None
    options = copy.copy(options)  # the script may use them for other groups
    options.lazy_init = True
    return options


def _named_gpu(backend: str | None, options: dict[str, Any]) -> torch.device | None:
    """Return the GPU that the options name for NCCL."""
    named = options.get("device_id")
    if named is None or not _is_nccl(backend):
        return None
    device = torch.device("cuda", named) if isinstance(named, int) else torch.device(named)
    return device if device.type == "cuda" and device.index is not None else None


def _own_gpu() -> torch.device | None:
    """Return the GPU of this worker. None: the script has not chosen one yet."""
    if (bound := getattr(dist.group.WORLD, "bound_device_id", None)) or not torch.cuda.is_initialized():
        return bound
    current, local, count = (
        torch.cuda.current_device(),
        int(os.environ.get("LOCAL_RANK", "0")),
        torch.cuda.device_count(),
    )
    if current or not local or count == 1:
        return torch.device("cuda", current)
    # The script has not called set_device(), or shares the first GPU.
    return torch.device("cuda", local) if local < count and torch.cuda.memory_allocated(local) else None
