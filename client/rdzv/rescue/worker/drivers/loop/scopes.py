"""The variables of a loop's functions, and the state with which its present epoch and pass have begun."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from types import FrameType

import torch

from rdzv.compat import loader_private
from rdzv.rescue.observer import Arguments, EpochTop, GraphPart, LeftOut, Variables
from rdzv.rescue.worker.data.resumable_iterable import sources_of
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.place import LoopPlace
from rdzv.rescue.worker.drivers.loop.position import Began, SmallState
from rdzv.rescue.worker.drivers.loop.resumer import LoopResumer
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.drivers.loop.steps import StepWatch
from rdzv.rescue.worker.files.attachments import Attachment
from rdzv.state import tensors
from rdzv.state.errors import Refused

OUTER, INNER = "^", "@"  # the ends of the names of objects that the variables of a training, and of a pass, reach
ARGUMENTS = "batches()"  # the beginning of the names of objects that only the iterable has
_SMALL = (GraphPart.OBJECTS, GraphPart.SETTINGS)


class Scopes:
    """Adds the script's variables to the state of one training.

    An epoch calls `begin_epoch`. Each pass calls `follow_pass`, `keep_top`, maybe `keep_start`, and `end_pass`.
    """

    def __init__(self, run: LoopRun, declared: DeclaredTraining, steps: StepWatch, caller: FrameType) -> None:
        self.outer: Variables | None = None  # None: the loop has no epochs
        self.began = Began()  # of the epoch so far
        self._run = run
        self._declared = declared
        self._steps = steps
        self._caller = caller
        self._uncarried: dict[str, tuple[str, object]] = {}  # at the beginning of the epoch, which may make these again

    def begin(self, *, has_epochs: bool) -> None:
        run = self._run
        self.outer = Variables([self._caller]) if has_epochs else None
        with run.disabling_on_error():
            run.state.add([("gradients", self._steps.gradients, GraphPart.OBJECTS)], OUTER)
            if self.outer is not None:
                run.state.add([("", self.outer.values, GraphPart.OUTER)], OUTER, with_globals=True)
                self.outer.write()
                run.watch_loaders()

    def begin_epoch(self, resumer: LoopResumer | None) -> None:
        """Record the small state before an epoch's body, after a resumer has restored it."""
        assert self.outer is not None
        self.outer.read()
        if resumer is not None:
            resumer.restore_epoch(self.outer, self._read_small(GraphPart.OUTER))
        self.began = Began(epoch=self._read_small(GraphPart.OUTER))
        self._uncarried = self._run.state.graph.uncarried([*_SMALL, GraphPart.OUTER])

    def follow_pass(self, caller: FrameType, iterable: object, on_added: Callable[[], None], *, resumes: bool) -> None:
        """What the epoch has made so far, the next round makes too. But it has other weights then."""
        run = self._run
        graph = run.state.graph
        self.inner = Variables([caller, self._caller])
        self._inner_names: list[str] = []
        self._sources: tuple[object, ...] = ()
        self._arguments = Arguments(None, {})
        with run.disabling_on_error():
            self._sources = tuple(sources_of(iterable))
            self._arguments = Arguments(None if self.outer is None else iterable, self.inner.values)
            self._made = {it.shape for part in GraphPart for it in graph.new_large(part).values()}
            self._name_variables(resumes=resumes)
            kept = graph.names.keys() | graph.followers.keys()  # the top has not made these again
            run.left_out.note({name: LeftOut(what) for name, (what, it) in self._uncarried.items() if id(it) in kept})
            self._steps.find_models()
            if self.outer is None:
                run.watch_loaders()
            on_added()
            for loader in filter(loader_private.keeps_iterator, () if self.outer is None else self._sources):
                raise Refused(f"its {type(loader).__name__} keeps one iterator for all epochs. Use a plain DataLoader")
        self._uncarried = {}

    def keep_top(self, place: LoopPlace, resumer: LoopResumer | None) -> None:
        """Record what the lines before the pass have computed, or put that back."""

        def read() -> EpochTop:
            assert self.outer is not None
            assigned = inner.assigned_since(self.outer)
            early = run.state.read_by_passes([*arguments.held, *arguments.used])
            return EpochTop(run.state.graph, self._inner_names, inner.values, assigned, arguments.held, early=early)

        def again() -> EpochTop:
            arguments.write()
            run.state.remove([inner.values, self._sources, arguments.parts], self._inner_names)
            self._name_variables(resumes=resumer is not None)
            return read()

        run = self._run
        inner = self.inner
        arguments = self._arguments
        top = None
        file = Attachment(run.folder, "top", place.passes)
        if self.outer is not None and (resumer is None or len(place.earlier) >= len(resumer.place.earlier)):
            with run.disabling_on_error():
                top = read()
        record = None if resumer is None or top is None else resumer.restore_top(top, file, again)
        with run.disabling_on_error():
            inner.write()
            run.state.hooks.read()  # no restart adds those of the first step again
            run.state.graph.tensors.look(is_audit=False)
            if top is not None:
                self.began = replace(self.began, top=top.record(file) if record is None else record)
            # The skip changes these as the last round has, so no boundary needs them.
            run.state.remove([arguments.parts], [it for it in self._inner_names if it.startswith(ARGUMENTS)])
        del self._arguments

    def keep_start(self, resumer: LoopResumer | None) -> None:
        """The top may have changed older objects too, on which the order and the loader's processes depend."""
        if resumer is not None:
            resumer.restore_start(self.inner)
        self.began = replace(self.began, start=self._read_small())

    def adopt_generators(self) -> None:
        """Follow the generators that the first step has made."""
        graph = self._run.state.graph
        adopted: dict[int, object] = {}
        for (owner, key), value in graph.changes().items():
            follower = adopted.get(id(value)) or self._run.iterators.adopt(value, f"{owner}.{key}")
            if follower is not None:
                adopted[id(value)] = follower
                graph.section(GraphPart.OBJECTS).nodes[owner].place[key] = follower
        if adopted:
            self.inner.write()

    def end_pass(self, *, has_trained: bool) -> None:
        if has_trained and self.outer is not None:
            self.inner.read(may_end=True)
            self.began = replace(self.began, ends=[*self.began.ends, self._read_small(is_audit=False)])
        self._run.state.remove([self.inner.values, self._sources], self._inner_names)
        del self.inner, self._sources

    def _name_variables(self, *, resumes: bool) -> None:
        state = self._run.state
        graph = state.graph
        roots = ("", self.inner.values), (EpochTop.ITERABLE, self._sources), (ARGUMENTS, self._arguments.parts)
        added = [(*it, GraphPart.OBJECTS) for it in roots]
        self._inner_names = state.add(added, INNER, with_globals=self.outer is None, skips_logs=not resumes)
        self.inner.write()
        if self.outer is not None:
            shapes = self._made | {it.shape for it in self._declared.weights}
            found = graph.tensors.all
            names = [it for it in self._inner_names if it in found]
            shapes.add(torch.Size([sum(it.numel() for it in self._declared.weights)]))
            graph.tensors.carry(it for it in names if found[it].shape in shapes)
            own = {graph.names.get(id(it)) for it in self.inner.values.values()}
            graph.tensors.carry(it for it in names if it in own and _may_be_result(found[it]))

    def _read_small(self, *more: GraphPart, is_audit: bool = True) -> SmallState:
        """Return what the beginning of an epoch's body can depend on, apart from the weights."""
        small = {}
        with self._run.disabling_on_error():
            small = self._run.state.small([*_SMALL, *more], is_audit=is_audit)
            large = self._run.state.graph.tensors.large
            orders = {name: it for name, it in large.items() if it.is_cpu and it.dtype in (torch.int32, torch.int64)}
            small |= {"buffers": tensors.pack(orders), "resized": {}}
        return small


def _may_be_result(tensor: torch.Tensor) -> bool:
    """Indexes and large tables are data, which the top of an epoch must split again at another size."""
    return bool(tensor.is_floating_point() and tensors.is_small(tensor))
