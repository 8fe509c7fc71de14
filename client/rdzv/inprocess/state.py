"""`rdzv.State`: what a worker must have to train on, and how it reaches the workers that do not have it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from rdzv.inprocess import torch_private, transfer
from rdzv.inprocess.commit import Commit
from rdzv.inprocess.errors import StateLostError
from rdzv.inprocess.group import settle
from rdzv.inprocess.newest import newest
from rdzv.inprocess.remade import Remade


class State:
    """The state of a training: `step`, the number of finished steps, and everything else by name.

        state = rdzv.State(model=model, optimizer=optimizer, step=0)

    A value may be anything with `state_dict()` and `load_state_dict()`, a tensor, or anything that pickle can copy. All
    workers have the same names. Set attributes as in any object: `state.step`, `state.epoch = 3`.
    """

    def __init__(self, *, step: int = 0, **values: Any) -> None:
        self._remade = Remade()
        self._commit = Commit()
        self._check = _nothing  # see share()
        self._modes = Modes([])  # before the last step
        self.step = step
        for name, value in values.items():
            setattr(self, name, value)

    def __setattr__(self, name: str, value: Any) -> None:
        if not hasattr(value, "load_state_dict") and _has_objects(value):
            raise TypeError(f"state.{name} has objects with load_state_dict() inside: give each one its own name")
        is_new = _is_optimizer(value) and value is not getattr(self, name, None)
        super().__setattr__(name, value)
        if is_new:
            value.register_step_pre_hook(self._begin_step)
            value.register_step_post_hook(partial(self._end_step, name))

    def load(self, checkpoint: Callable[..., int] | None = None, /, **values: Any) -> None:
        """Add values that must be made again in each round, like a model that is sharded over its workers (DTensors),
        and fill them with the newest state. All workers call this once in each iteration.

            with world.process_group("gloo"):
                model = make_sharded_model(world.size)
                optimizer = torch.optim.AdamW(model.parameters())
                state.load(load_checkpoint, model=model, optimizer=optimizer)

        Each value has `state_dict()` and `load_state_dict()`. `checkpoint` is called with these values if no worker has
        trained yet, or if shards were lost with their workers. It loads a checkpoint, if there is one, and returns its
        step. Without this function, lost shards end all workers with an error.
        """
        self.step = self._remade.load(values, self.step, checkpoint, self._check)
        for name, value in values.items():
            setattr(self, name, value)
        self._remade.confirm(tuple(values), self._check)

    @property
    def _is_whole(self) -> bool:
        return self._commit.is_whole

    if TYPE_CHECKING:  # for scripts that are checked

        def __getattr__(self, name: str) -> Any: ...

    def _begin_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Called before each step of an optimizer. Return other arguments for it; None: they do not change."""
        if callable(closure := options.get("closure")):
            return args, {**options, "closure": _Closure(closure, optimizer, self._begin_change)}
        if len(args) > 1 and callable(args[1]):
            return (args[0], _Closure(args[1], optimizer, self._begin_change), *args[2:]), options
        self._begin_change()
        return None

    def _finish(self) -> None:
        """Wait until the GPU has done all collectives so far. Raise an exception if some may have been aborted."""
        settle(self._check)

    def _begin_change(self) -> None:
        self._finish()
        self._remade.before_change(self._finish)
        self._commit.begin_change()

    def _end_step(self, name: str, _: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        for closure in (*args, *options.values()):
            if isinstance(closure, _Closure):
                closure.begin_change()  # the optimizer may not have called it
        self._commit.end_change(name)


class Modes:
    """What scripts change only for a while: `training` for an evaluation, and `requires_grad` of one model while
    another one learns. The round can break meanwhile, in a step or after it."""

    def __init__(self, modules: Iterable[torch.nn.Module]) -> None:
        self._found: list[tuple[Any, str, bool]] = []
        for module in modules:
            self._found.append((module, "training", module.training))
            self._found += [(it, "requires_grad", it.requires_grad) for it in module.parameters(recurse=False)]

    def put_back(self) -> None:
        for owner, name, value in self._found:
            if getattr(owner, name) != value:
                setattr(owner, name, value)
        self._found.clear()  # a sharded model must not outlive its round


def _nothing() -> None:
    """Do nothing."""


class _Closure:
    """The function with which some scripts compute the gradients inside `optimizer.step()`. Parameters change after its
    first call."""

    def __init__(
        self, compute: Callable[[], Any], optimizer: torch.optim.Optimizer, begin_change: Callable[[], None]
    ) -> None:
        self._compute = compute
        self._parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        self._versions = self._present_versions()
        self._begin_change = begin_change
        self._has_begun = False

    def __call__(self) -> Any:
        if self._present_versions() != self._versions:  # SAM has changed them already
            self.begin_change()
        loss = self._compute()
        self.begin_change()
        return loss

    def begin_change(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._begin_change()

    def _present_versions(self) -> list[int]:
        return [torch_private.version(parameter) for parameter in self._parameters]


def _is_optimizer(value: object) -> bool:
    return isinstance(value, torch.optim.Optimizer)


def _has_objects(value: Any) -> bool:
    """Return whether there is an object with a state in this value. Other workers would receive a copy of the object
    itself, and their scripts would still use their own one."""
    if isinstance(value, dict | list | tuple):
        return any(map(_has_objects, value.values() if isinstance(value, dict) else value))
    return hasattr(value, "load_state_dict")


def parts(state: State) -> tuple[Commit, Remade]:
    """Return the objects that follow the steps of a state."""
    return state._commit, state._remade


def remember_modes(state: State, modules: Iterable[torch.nn.Module]) -> None:
    """Record the modes with which the next round begins."""
    state._modes = Modes(modules)


def values(state: State) -> dict[str, Any]:
    """Return the state by name."""
    return {name: value for name, value in vars(state).items() if not name.startswith("_")}


@dataclass(frozen=True, slots=True)
class Shared:
    """The workers of a round, by what they brought with them. Ranks are sorted."""

    newcomers: tuple[int, ...]
    survivors: tuple[int, ...]
    committed: int  # the greatest step, which all have now


def share(
    state: State | None, *, has_state: bool, device: torch.device, check: Callable[[], None] = _nothing
) -> Shared:
    """Give the newest state to all workers of the default process group, and return who was new.

    `has_state`: this worker has shared a state before. `device`: where the group's tensors must be. `check` raises
    an exception if the round is over. Raises StateLostError if no survivor has a whole state.
    """
    step = -1 if state is None or not state._commit.is_whole else state.step
    were_loaded = state is not None and state._remade.were_loaded
    mine = torch.tensor([step, has_state, were_loaded], dtype=torch.int64, device=device)
    all_of_them = [torch.empty_like(mine) for _ in range(dist.get_world_size())]
    dist.all_gather(all_of_them, mine)
    settle(check)
    found = [(int(step), bool(old)) for step, old, _ in (it.tolist() for it in all_of_them)]
    survivors = tuple(rank for rank, (_, old) in enumerate(found) if old)
    newcomers = tuple(rank for rank, (_, old) in enumerate(found) if not old)
    if state is None:
        return Shared(newcomers, survivors, -1)
    state._modes.put_back()
    if max(found[rank][0] for rank in survivors or newcomers) < 0:
        raise StateLostError("the round broke while all workers changed their state: go on from a checkpoint")
    source = newest(found)
    greatest = found[source][0]
    state._remade.were_loaded = any(bool(it[2]) for it in all_of_them)
    state._check = _nothing  # a step that is made up for has had its collectives
    state._remade.set_aside({name: vars(state).pop(name) for name in state._remade.names}, step, greatest)
    state._check = check
    behind = [rank for rank, (step, old) in enumerate(found) if rank != source and (not old or step < greatest)]
    if behind:
        _send(state, transfer.Route(source, device, check), is_behind=dist.get_rank() in behind)
    return Shared(newcomers, survivors, greatest)


def _send(state: State, route: transfer.Route, *, is_behind: bool) -> None:
    """Broadcast the state. Only workers that are behind change theirs."""
    own: transfer.Tensors = {}
    structure = transfer.split({name: _content(value) for name, value in values(state).items()}, own)
    structure = transfer.send_structure(structure, route)
    if is_behind:
        state._commit.is_whole = False  # until everything has arrived
    tensors = transfer.send_tensors(structure, own, route, keeps=is_behind)
    if is_behind:
        put(state, transfer.fill(structure, tensors))
        state._finish()
        state._commit.is_whole = True


def _content(value: Any) -> Any:
    return value.state_dict() if hasattr(value, "load_state_dict") else value


def _can_take(tensor: torch.Tensor, content: torch.Tensor) -> bool:
    return tensor.shape == content.shape and transfer.has_own_elements(tensor)


def put(state: State, contents: dict[str, Any]) -> None:
    """Change the state to these contents, by name."""
    for name, content in contents.items():
        value = getattr(state, name, None)
        if value is not None and hasattr(value, "load_state_dict"):
            value.load_state_dict(content)
        # Others may refer to this tensor, list or dictionary.
        elif isinstance(value, torch.Tensor) and isinstance(content, torch.Tensor) and _can_take(value, content):
            with torch.no_grad():
                value.copy_(content)
        elif type(value) is type(content) is list:
            value[:] = content
        elif isinstance(value, dict) and isinstance(content, dict) and type(value) is type(content):
            content = dict(content)  # it may be the same one
            value.clear()
            value.update(content)
        else:
            setattr(state, name, content)
