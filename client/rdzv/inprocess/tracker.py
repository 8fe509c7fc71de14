"""Follow a state through its steps, so that a broken one can be repeated, and a lost rank can be replaced.

After a break the script enters its loop again. It runs the code from the *resume point* again: that is its first fetch
from a loader of the state after the last step, or else the beginning of the next step. So the state goes back to there.
"""

from __future__ import annotations

import os
import pickle
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from rdzv.inprocess import advice, contents, own, wrappers
from rdzv.inprocess.attributes import Changed, SharedAttributes
from rdzv.inprocess.copies import Copies, Copy, Table
from rdzv.inprocess.lint import Lint, model_digests
from rdzv.inprocess.meeting import StepPhase
from rdzv.inprocess.remade import PerRoundValues
from rdzv.inprocess.undo import SmallValues, Undo
from rdzv.state import generators, modules, tensors
from rdzv.state.changes import LargeTensors, is_audit
from rdzv.state.generators import States
from rdzv.state.guard import Outcome, StepGuard
from rdzv.state.nccl import confirm_collectives
from rdzv.state.values import is_model_or_optimizer, is_optimizer, read_content
from rendezvousd.common.text import listed

DIGESTS = "digests"  # an item of a copy: the shared values of its rank, to find those that are not
ATTRIBUTES = "attributes"  # the same for plain attributes of modules
NAMES_MAX = 5  # in a warning
BUFFER_BYTES = 8 << 20  # of all ranks together. With more, a new worker gets the buffers of another rank
ASSUMED_BYTES = 2 << 20  # the same outside of rounds, where a rescue point exchanges other state too


def nothing() -> None:
    """Do nothing."""


class Tracker:
    """`holder` has the values of the state by name, and private fields."""

    def __init__(self, holder: dict[str, Any]) -> None:
        self.holder = holder
        self.guard = StepGuard()
        self.remade = PerRoundValues()
        self.own = own.RankState(holder, self._before_fetch)
        self.large = LargeTensors()
        self.attributes = SharedAttributes()
        self.give = advice.Advice().give
        self.buckets = wrappers.Buckets(self.give)
        self.lint = Lint(self.give)
        self.check: Callable[[], None] = nothing  # raises an exception if the round is over
        self.round: object = None  # in which the state was last shared
        self.place: tuple[int, int] | None = None  # rank and world size in that round
        self.number = 0  # of the last group
        # This worker's rank, step, group and own values when its last round ended.
        self.left: tuple[int, int, int, Copy] | None = None
        self.exchange: Copies | None = None  # None: no worker would survive this one, or the ranks are apart
        self.tables: list[Table] = []  # the last two
        self.undo: Undo | None = None  # during a step
        self._thread = os.getpid(), threading.get_ident()  # that trains
        self._parts: modules.Parts | None = None
        self._steps = 0  # with this group
        self._exchanged = -1  # the last step whose beginning the others know
        self._draws_between = True  # between the last two steps, or maybe before the first one
        self._awaited: tuple[int, States] | None = None  # the default generators for the first step after a recovery
        self._at_begin: tuple[Copy, States] = {}, {}
        self._committed: Copy = {}
        self._changing: set[int] = set()  # ids of buffers that change in the forward pass, and that no copy has
        self._assumed: list[torch.nn.Module] = []
        self.forget_resume_point()

    def forget_resume_point(self) -> None:
        self.mark: SmallValues | None = None  # the shared values at the first fetch
        self._resume: Copy | None = None  # this rank's values at the resume point, if the script has passed it
        self._at_end: States | None = None  # of the last step

    def values(self) -> dict[str, Any]:
        """Return all values by name."""
        return {name: value for name, value in self.holder.items() if not name.startswith("_")}

    def shared(self) -> dict[str, Any]:
        """Return the values that are the same on all ranks."""
        apart = self.own.names
        return {name: value for name, value in self.values().items() if name not in apart}

    def digests(self, *, with_weights: bool = True) -> dict[str, bytes]:
        """Return a digest of each shared value, except modules and optimizers."""
        compared = {name: it for name, it in self.shared().items() if not is_model_or_optimizer(it)}
        del compared["step"]
        return {name: contents.digest(read_content(it), with_weights=with_weights) for name, it in compared.items()}

    def _light_digests(self) -> dict[str, bytes]:
        return self.digests(with_weights=False)

    # ---------------------------------------------------------------------------------------------------- steps

    def _before_fetch(self) -> None:
        if self.undo is None and self._resume is None and self._thread == (os.getpid(), threading.get_ident()):
            self.mark = SmallValues(self.shared(), None)
            self._reach_resume_point(self.own.read(), generators.read())

    def _reach_resume_point(self, items: Copy, states: States) -> None:
        self._resume = items | own.random_items(states, None)
        self.lint.at_resume_point(self._committed, items, states, self._light_digests)

    def begin_step(self) -> None:
        """Record what is needed to undo the step. This uses no collective."""
        if self.undo is not None:
            raise RuntimeError("world.step() is already running: steps cannot be nested")
        values = self.values()
        self._thread = os.getpid(), threading.get_ident()
        if self._awaited is not None and self._awaited[0] == values["step"]:
            generators.put(self._awaited[1])
        items, states = self._at_begin = self.own.read(), generators.read()
        if self._resume is None:
            self._reach_resume_point(items, states)
            # Draws before the step are made again. Those behind the last one are not, so the step needs its own states.
            self._resume = items | own.random_items(self._at_end or self.own.resume_states or states, None)
            if self._at_end is not None:
                self._draws_between = generators.differ(self._at_end, states)
        assert self._resume is not None
        self._resume |= own.random_items(own.part(self._resume, own.RESUME), states)
        self._awaited, self.own.resume_states, self._committed = None, {}, {}
        # An audit also finds changes that have bypassed torch's hooks, like the end of a lazy module's first pass.
        parts = self._record_modes(values, rebuilds=is_audit(self._steps + 1))
        apart = self.own.names
        undone = {name: it for name, it in values.items() if name not in apart or is_model_or_optimizer(it)}
        self.undo = Undo(undone, parts, self.large, self.attributes)
        self.guard.begin_step(name for name, value in values.items() if is_optimizer(value))
        self.remade.begin_step()
        self.lint.begin_step(values)
        for name, position in self.own.positions.items():
            if position.draws.were_seen:
                self.give(advice.LOADER_DRAWS, name=name)

    def _record_modes(self, values: Mapping[str, Any], *, rebuilds: bool = False) -> modules.Parts:
        if self._parts is None or rebuilds or not self._parts.are_those_of(values):
            self._parts = modules.Parts(values)
            self.attributes.follow(self._modules())
        else:
            self._parts.record_modes()
        return self._parts

    def announce_step(self) -> None:
        """Give the other workers this rank's values at the resume point."""
        step = self.holder["step"]
        if step == self._exchanged:  # the script repeats a step after an error of its own, maybe on this rank alone
            return
        self._exchanged, self._steps = step, self._steps + 1
        if self.exchange is not None:
            self._send_begin(step, compares=self.exchange.rank == 0)
        assert self._parts is not None
        self.buckets.begin_step(self.values(), sum(self._parts.modes.learning))

    def _send_begin(self, step: int, *, compares: bool) -> None:
        assert self._resume is not None
        audits = is_audit(self._steps) and self._steps > 1
        copy = dict(self._resume)
        if audits:
            copy[DIGESTS] = pickle.dumps((self.digests(), model_digests(self._lasting(), self._changing)))
            copy[ATTRIBUTES] = pickle.dumps(self.attributes.to_compare())
        if (table := self._send(StepPhase.BEGIN, step, copy)) is None or not audits:
            return
        self.attributes.compare(
            [pickle.loads(it) for it in {it[ATTRIBUTES] for it in table.copies() if ATTRIBUTES in it}]
        )
        if compares:
            found = [pickle.loads(it[DIGESTS]) for it in table.copies() if DIGESTS in it]
            self.lint.compare([of_values for of_values, _ in found])
            self.lint.compare_models([of_models for _, of_models in found])

    def _send(self, point: StepPhase, step: int, copy: Copy) -> Table | None:
        assert self.exchange is not None
        if (table := self.exchange(point, step, copy)) is not None:
            self.tables = [table] if point is StepPhase.BASE else [*self.tables[-1:], table]
        elif self.exchange.channel.is_closed:
            if self.exchange.channel.first_waiting in (None, self.exchange.rank):  # rank 0 may make no more steps
                names = ", ".join(f"state.{name}" for name in sorted(self.own.names))
                self.give(advice.UNEVEN, on_any_rank=True, step=self.holder["step"], names=names and f" ({names})")
            self.exchange = None
        return table

    def before_change(self) -> None:
        """Called before an optimizer changes parameters."""
        if self.undo is not None and not self.guard.has_changed:
            self._pass_commit_point()
        else:
            confirm_collectives(self.check)
            self.lint.before_another_change()
            self.note_step("an optimizer of the state makes a step")
        self.guard.begin_update()

    def note_step(self, what: str) -> None:
        """Warn if this sign of a step shows outside of one."""
        if self.undo is None and self.exchange is not None and not self._steps and not self.remade.is_loading:
            self.give(advice.OUTSIDE, what=what)

    def before_scaler_update(self) -> None:
        """A GradScaler calls no optimizer if the gradients are not finite. Its update takes their place then."""
        if self.undo is not None and not self.guard.has_changed:
            self._pass_commit_point()
            self.guard.skip_update()

    def _pass_commit_point(self) -> None:
        confirm_collectives(self.check)
        self._learn()
        self.remade.before_change(self._prepare_commit, self.check)

    def after_change(self, optimizer: str) -> None:
        self.guard.end_update(optimizer)
        if self.undo is not None:
            self.lint.after_change(optimizer)
        elif self.round is None:  # without rounds no step is repeated, so `save` must not go back to the last fetch
            self.forget_resume_point()

    def _learn(self) -> None:
        """Record what has changed before the optimizers. Not after a step without them: the rest of its block ran."""
        assert self.undo is not None
        self.large.learn()
        if is_audit(self._steps):
            self._find_own_buffers(changed := self.undo.changed_buffers())
            copied = {id(getattr(module, name)) for module, name in self.own.buffers.values()}
            self._changing = set(map(id, changed + self.large.changing_early())) - copied

    def _prepare_commit(self) -> bool:
        """Return when the step may count: its results are complete, and all workers can replace this one after it.
        Return False if the ranks do not wait for each other."""
        confirm_collectives(self.check)
        states = generators.read()
        self._committed = self.own.read() | own.random_items(states, states if self._has_quiet_gaps else None)
        self.lint.weigh(self._at_begin[0], self._committed)
        if self.exchange is None:
            return False
        self.exchange.channel.wants_begin = self.lint.has_late_changes or is_audit(self._steps + 1)
        return self._send(StepPhase.COMMIT, self.holder["step"] + 1, self._committed) is not None

    @property
    def _has_quiet_gaps(self) -> bool:
        """Return whether the next step is expected to begin with the default generators as the last one left them."""
        return self.mark is None and (not self._draws_between or self._at_end is None)

    def assume_own_buffers(self, ranks: int) -> None:
        """Outside of rounds no step shows which buffers depend on their rank, so each rank keeps all small ones."""
        models = [it for it in self.shared().values() if isinstance(it, torch.nn.Module)]
        if self.round is None and ranks > 1 and models != self._assumed:
            self._assumed, self.own.buffers = models, {}
            saved = [it for model in models for it in model.state_dict(keep_vars=True).values()]
            small = [it for it in saved if type(it) is torch.Tensor and tensors.is_plain(it) and tensors.is_small(it)]
            if ranks * sum(it.nbytes for it in small) <= ASSUMED_BYTES:
                self._find_own_buffers(small)

    def _find_own_buffers(self, changed: list[torch.Tensor]) -> None:
        """A buffer that changes in the forward pass depends on the samples of its rank."""
        size = 1 if self.place is None else self.place[1]
        if not changed or size * sum(it.nbytes for it in changed) > BUFFER_BYTES:
            return
        wanted = set(map(id, changed))
        for owner, model in self.shared().items():
            if isinstance(model, torch.nn.Module) and owner not in self.remade.names:
                for path, buffer in model.named_buffers():
                    if id(buffer) in wanted:
                        module, _, name = path.rpartition(".")
                        self.own.buffers[owner, path] = model.get_submodule(module), name

    def finish_step(self) -> None:
        """Let a step count that has reached the end of its block. Raises an exception if the round is over."""
        if not self.guard.has_changed:  # there is no optimizer, or the script has left it out
            confirm_collectives(self.check)
            if not any(map(is_optimizer, self.values().values())):
                self._learn()
            try:
                self._prepare_commit()
            except BaseException:
                if not self.large.can_put_back():  # an average has changed, and the step is complete
                    self._count()
                raise
        self.lint.finish_step(self.values(), has_changed=self.guard.has_changed)
        self.guard.finish_step()
        self._count()

    def break_step(self) -> None:
        """End a step that an exception has interrupted."""
        assert self.undo is not None
        outcome = self.guard.break_step()
        if outcome is Outcome.COUNTS:
            self._count()
            return
        if outcome is Outcome.REPEATED:
            if not self.undo.put_back(self.holder, keeps_gradients=self.remade.has_gradients):
                self.guard.is_whole = False
            (items, states), now = self._at_begin, self.own.read()
            for name in own.part(items, own.VALUE):
                if own.items_of(now, name) != own.items_of(items, name):
                    self.own.put(name, own.content_of(items, name))
            generators.put(states)
        self._end_step(counts=False)

    def _count(self) -> None:
        assert self._parts is not None
        self.holder["step"] += 1
        self._parts.record_modes()
        self._end_step(counts=True)
        self.forget_resume_point()
        self._at_end = generators.read()
        self.lint.after_step(self._light_digests)

    def _end_step(self, *, counts: bool) -> None:
        self.undo = None
        self.remade.end_step()
        self.buckets.end_step(counts=counts)

    # --------------------------------------------------------------------------------------------------- rounds

    def copy(self) -> Copy:
        """Return this rank's values at the resume point, or the present ones if the script has not passed it."""
        if self._resume is not None:
            return self._resume
        states = generators.read()
        if self._awaited is not None and self._awaited[0] == self.holder["step"]:
            return self.own.read() | own.random_items(self.own.resume_states or states, self._awaited[1])
        is_quiet = not self._draws_between and not self.own.positions
        return self.own.read() | own.random_items(states, states if is_quiet else None)

    def holds_state(self) -> bool:
        """Return whether this worker alone could give others the whole state."""
        return self.guard.is_whole and not self.remade.were_loaded

    def leave_group(self) -> None:
        """Let go of everything that belongs to the last process group."""
        self.attributes.follow(self._modules())
        if self._parts is not None:
            self._parts.modes.put_back()
        self._parts, self.exchange, self.check = None, None, nothing  # a sharded model must not outlive its round
        self.large.release()
        self.lint.forget_group()

    def go_back(self) -> None:
        """Put the shared values back to the resume point."""
        if self.mark is not None:
            self.mark.put_back(self.holder)
            self.mark = None

    def take_over(self, copies: list[Copy], rank: int, size: int) -> None:
        """Make this worker continue as `rank`, from the copies of all ranks."""
        self.forget_resume_point()
        self._awaited, self._committed = None, {}
        if len(copies) != size:
            self.own.put_resized(copies, rank, size, self.give)
        else:
            for name in own.part(copies[rank], own.VALUE):
                self.own.put(name, own.content_of(copies[rank], name))
        if rank < len(copies):
            self.own.put_buffers(copies[rank])
            self.own.resume_states = own.part(copies[rank], own.RESUME)
            generators.put(self.own.resume_states)
            self._awaited = self.holder["step"], own.begin_states(copies[rank])

    def join_group(self, exchange: Copies | None) -> None:
        """Begin to exchange copies in a new group, or again after the state has changed as a whole."""
        self.exchange, self._steps, self._exchanged = exchange, 0, -1
        self.buckets.begin_round()
        if exchange is not None:
            self._send(StepPhase.BASE, self.holder["step"], self.copy())

    def keep_table(self, copies: list[Copy]) -> None:
        """Keep the copies of a checkpoint, because a worker may die before the next exchange."""
        self.tables = [Table((self.number, -1), self.holder["step"], copies)]

    def describe(self) -> dict[str, Any]:
        """Return what other workers need besides the contents of the values."""
        self.attributes.follow(self._modules())
        return self._described(None, self.attributes.changed())

    def record_layout(self) -> Callable[[], dict[str, Any]]:
        """Return a function that returns the present result of `describe`, at a cost that each step can afford."""
        modes = self._record_modes(self.values()).modes
        return partial(self._described, modes, self.attributes.changed())

    def _described(self, modes: modules.Modes | None, changed: Changed) -> dict[str, Any]:
        more = {"gradients": list(self.buckets.order), "attributes": self.attributes.describe(changed)}
        return modules.layout_of(self._lasting(), modes) | more

    def put(self, found: Mapping[str, Any], described: Mapping[str, Any], *, on_all_ranks: bool = False) -> None:
        """Change values to these contents, by name. `described`: see `describe`."""
        modules.put_layout(self._lasting(), described)
        self.buckets.order = dict.fromkeys(described["gradients"])
        for name, content in found.items():
            self.own.put(name, content)
        attributes = described.get("attributes")  # without them, the modules keep their own
        self.attributes.follow(self._modules())
        device = next((it.device for it in modules.parameters(self._lasting()).values()), None)
        if attributes is not None and (names := self.attributes.apply(attributes, device)):
            self.give(
                advice.ATTRIBUTES, on_any_rank=not on_all_ranks, what=listed([f"state.{it}" for it in names], NAMES_MAX)
            )
        self._parts = None
        self.large.release()

    def _modules(self) -> dict[modules.Name, torch.nn.Module]:
        return modules.named_modules(self._lasting())

    def _lasting(self) -> dict[str, Any]:
        return {name: value for name, value in self.values().items() if name not in self.remade.names}
