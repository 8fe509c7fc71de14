"""A default process group that stays the same object in all rounds, so that a script can keep its DDP wrappers.

c10d's `reconfigure` (torch 2.14) connects a group to other members. It ends no collective, so it is called only when
the next round begins. torch calls it experimental, and its names are private, so a script must ask for it.
"""

from __future__ import annotations

import secrets
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import frames, group_timeouts, torch_private

OPTION = "enable_reconfigure"  # of init_process_group
_SYNCS = (
    f"with {OPTION}=True, give DDP init_sync=False. Otherwise, a new worker waits in DDP's constructor for survivors "
    "that keep their wrappers"
)


def check_options(backend: str | None, options: dict[str, Any]) -> None:
    """Raise ValueError if the script asks for a kept group, and cannot have one."""
    if not options.get(OPTION):
        return
    if backend != "gloo":
        problem = f"needs the backend 'gloo', not {backend!r}"
    elif "init_method" in options:
        problem = "does not work with init_method"
    elif not torch_private.can_reconfigure():
        problem = f"needs torch 2.14 or newer, not {torch.__version__}"
    else:
        return
    raise ValueError(f"{OPTION}=True {problem}: leave it out, and make the DDP wrapper again in each iteration")


class KeptGroup:
    """The group, and the DDP wrappers that were made for it."""

    def __init__(self) -> None:
        self.group: Any = None  # None: it has never formed
        self._store = _PresentStore()
        self._wrappers: weakref.WeakSet[Any] = weakref.WeakSet()
        torch.nn.modules.module.register_module_module_registration_hook(self._record)

    def _record(self, parent: torch.nn.Module, *_: object) -> None:
        """Record a new wrapper of this group. torch calls this when the wrapper's constructor sets its module."""
        if isinstance(parent, DistributedDataParallel) and parent.process_group is self.group:
            if frames.locals_of(frames.caller(2)).get("init_sync"):  # DDP does not keep this argument
                raise ValueError(_SYNCS)
            self._wrappers.add(parent)

    def form(self, options: dict[str, Any]) -> None:
        """Connect the group to the workers of this round, and make it the default one. `options`: those of
        `init_process_group`, with the store, the rank and the world size."""
        if dist.is_initialized():
            raise ValueError("there is a default process group already: leave out dist.init_process_group()")
        store = self._store.store = options["store"]
        group = self._make(options) if self.group is None else self.group
        store.set(f"handle/{options['rank']}", torch_private.reconfigure_handle(group))
        handles = [it.decode() for it in store.multi_get([f"handle/{rank}" for rank in range(options["world_size"])])]
        uuid = int(store.compare_set("uuid", "", str(secrets.randbits(63))))
        timeout = group_timeouts.raised(options.get("timeout") or dist.default_pg_timeout)
        torch_private.reconfigure(group, uuid, handles, timeout)
        group.set_timeout(timeout)
        self.group = group  # not before: its handle has no uuid then, and can equal that of a new worker
        torch_private.make_default(group, store)

    def _make(self, options: dict[str, Any]) -> Any:
        """Return a group that has no connections, and that torch has forgotten, as after the end of a round."""
        dist.init_process_group("gloo", **{**options, "store": self._store})
        group = dist.group.WORLD
        dist.destroy_process_group()
        return group

    def reset_wrappers(self) -> None:
        """Reset the wrappers of this group, if it is the default one."""
        if self.group is dist.group.WORLD:
            for wrapper in list(self._wrappers):
                torch_private.reset_wrapper(wrapper)


def _forward(method: str) -> Callable[..., Any]:
    return lambda self, *args: getattr(self.store, method)(*args)


class _PresentStore(dist.Store):  # type: ignore[misc]  # torch is not typed here
    """The store of the present round. gloo keeps the store with which a group was made."""

    store: Any
    set = _forward("set")
    get = _forward("get")
    add = _forward("add")
    wait = _forward("wait")
    check = _forward("check")
    append = _forward("append")
    multi_get = _forward("multi_get")
    multi_set = _forward("multi_set")
    compare_set = _forward("compare_set")
    has_extended_api = _forward("has_extended_api")

    def clone(self) -> _PresentStore:
        return self
