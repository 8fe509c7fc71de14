"""Make the loaders of `reload_dataloaders_every_n_epochs` again, from the state that they were made from.

The next round repeats the calls that preceded the training, so that it begins with the same objects. It then repeats
the last call for the training and for the validation, each with the state of its moment, and compares the results.
No rescue has the weights of that moment.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from rdzv.compat.swallowed import suppress
from rdzv.integrations.lightning import loader as loaders
from rdzv.integrations.lightning.private import NAMES
from rdzv.rescue.frameworks.lightning.datamodule import parts_of
from rdzv.rescue.frameworks.lightning.position import LightningPosition
from rdzv.rescue.observer import LeftOut, attached, detached, digest_of, has_digest, unpacked
from rdzv.rescue.worker.drivers.trainer import FrameworkRescue
from rdzv.rescue.worker.files.attachments import Attachment
from rdzv.state import exchange, generators, values

LARGE_BYTES = 64 << 20  # of the tensors that are kept for a call
_Call = dict[str, Any]  # the inputs of a call, as data
_Place = tuple[int, str]  # the number of an owner, and its attribute


@dataclass
class _Source:
    """The loaders of the training, or those of the validation."""

    name: str  # in the private names of its loop
    loop: Any
    setup: Callable[[], None]
    early: list[_Call] = field(default_factory=list)  # before the training
    last: bytes = b""  # the last one since
    count: int = 0  # of the calls since
    lasting: dict[str, object] = field(default_factory=dict)  # the parts that all its loaders have had

    @property
    def loaders(self) -> list[Any]:
        return [] if self.loop._combined_loader is None else list(self.loop._combined_loader.flattened)

    @property
    def is_due(self) -> bool:
        return not self.loaders or bool(getattr(self.loop, f"_should_reload_{self.name}_dl"))

    @property
    def epoch(self) -> Any:
        return getattr(self.loop, f"_last_{self.name}_dl_reload_epoch")

    @epoch.setter
    def epoch(self, epoch: float) -> None:
        setattr(self.loop, f"_last_{self.name}_dl_reload_epoch", epoch)


class Reloads:
    """Follows one call of `fit()`. All ranks make the same calls."""

    def __init__(self, trainer: Any, run: FrameworkRescue, stack: ExitStack) -> None:
        self._trainer, self._run, self._has_begun = trainer, run, False
        loops = {"train": trainer.fit_loop, "val": trainer.fit_loop.epoch_loop.val_loop}
        self._sources = [_Source(name, it, it.setup_data) for name, it in loops.items()]
        self._train, self._validation = self._sources
        self._saved: dict[str, Any] = {}  # a result of `read` in an earlier round
        self._held: dict[_Place, object] = {}  # attributes that are parts of the training's loaders
        for it in self._sources:
            NAMES.replace(stack, it.loop, "setup_data", lambda it=it: self._setup(it))

    def resume(self, saved: bytes) -> None:
        self._saved = unpacked(saved)

    def prepare(self) -> None:
        """Call this before the run begins. A resumed trainer leaves out the call for its sanity check."""
        for it in self._sources if self._saved else ():
            for _ in self._saved[it.name]["early"][len(it.early) :]:
                self._setup_early(it)

    def begin(self) -> None:
        """Call this when the run follows the first loaders."""
        self._has_begun = True
        for it in self._sources:
            it.lasting = parts_of(it.loaders)
        if not self._saved:
            return
        calls = [(unpacked(last), it) for it in self._sources if (last := self._saved[it.name]["last"])]
        for call, it in sorted(calls, key=lambda it: it[0]["counters"]):
            self._repeat(it, call)
        for it in self._sources:
            it.epoch, it.last, it.count = (self._saved[it.name][name] for name in ("epoch", "last", "count"))

    def begin_epoch(self) -> None:
        if (it := self._validation).is_due:  # its present loaders get no further use
            it.last = b""
            self._run.loaders.forget(it.loaders)

    def read(self) -> bytes:
        """Return what the next round needs to replay this step."""
        owners = self._owners()
        held = [(at, key) for (at, key), it in self._held.items() if vars(owners[at]).get(key) is it]
        found = {
            it.name: {"early": it.early, "last": it.last, "epoch": it.epoch, "count": it.count} for it in self._sources
        }
        return values.encode(found | {"held": held})

    def rebind(self) -> None:
        """Call this when the small state is restored. It has copies of the objects that the loaders share with it."""
        for at, key in self._held.keys() & self._saved.get("held", ()):
            vars(self._owners()[at])[key] = self._held[at, key]

    def _setup(self, it: _Source) -> None:
        if not it.is_due:
            return
        if not self._has_begun:
            self._setup_early(it)
        elif not self._run.is_armed:
            it.setup()
        else:
            self._setup_recorded(it)

    def _setup_recorded(self, it: _Source) -> None:
        observed = self._run.observed
        it.count += 1
        with observed.disabling_on_error():
            call = self._inputs() | {"small": observed.small(), "large": self._write_large(it)}
        self._make(it)
        if not observed.is_disabled:
            with observed.disabling_on_error():
                it.last = values.encode(call | {"digest": digest_of(*self._content(it)), "lasting": list(it.lasting)})

    def _setup_early(self, it: _Source) -> None:
        if not self._saved:
            call = {}
            with self._run.observed.disabling_on_error():
                call = self._inputs() | {"random": generators.read()}
            it.setup()
            it.early += [call] * bool(it.loaders)
        for call in self._saved[it.name]["early"][len(it.early) :][:1] if self._saved else ():
            it.early.append(call)
            with self._as_at(it, call):
                if self._run.resumed is not None and exchange.rank() < self._run.resumed.size:
                    generators.put(call["random"])
                self._put_position_of_data(it)
                it.setup()

    def _repeat(self, it: _Source, call: _Call) -> None:
        run = self._run
        assert run.resumed is not None
        it.count = self._saved[it.name]["count"]
        it.lasting = {name: it.lasting[name] for name in call["lasting"] if name in it.lasting}
        with self._as_at(it, call):
            run.observed.restore(call["small"], self._read_large(it, call["large"]))
            has_moved = self._put_position_of_data(it)
            self._make(it)
        if run.resumed.size == exchange.size() and not has_moved and not has_digest(*self._content(it), call["digest"]):
            name = f"the result of {it.name}_dataloader()"
            run.observed.name_left_out({name: LeftOut("it is other data than before")})

    def _make(self, it: _Source) -> None:
        run, before = self._run, self._attributes()
        run.loaders.forget(it.loaders)
        it.setup()
        with run.observed.disabling_on_error():
            self._sort_results(it, before)
        if it is self._train:
            run.loaders.follow(it.loaders, loaders.unsaved_parts)

    def _sort_results(self, source: _Source, before: dict[_Place, object]) -> None:
        """The next round makes the data of a call again, so no step needs to copy it."""
        graph, parts = self._run.observed.graph, set(map(id, parts_of(source.loaders).values()))
        source.lasting = {name: it for name, it in source.lasting.items() if id(it) in parts}
        new = {place: it for place, it in self._attributes().items() if id(it) not in graph.names}
        for (at, key), it in new.items():
            is_result = before.get((at, key)) is not it and (id(it) in parts or isinstance(it, Dataset | DataLoader))
            if is_result and graph.is_costly(it) and (node := graph.node_of(self._owners()[at])) is not None:
                node.accept({key: it})
        if source is self._train:
            followed = set(map(id, parts_of(filter(loaders.is_mapped, source.loaders)).values()))
            self._held = {place: it for place, it in new.items() if id(it) in followed}

    def _content(self, source: _Source) -> tuple[object, dict[int, str]]:
        """Return the arguments of a digest. Older objects count by their names, because their changes are carried
        and their caches are not."""
        names = self._run.observed.graph.names | {id(it): name for name, it in source.lasting.items()}
        found = [[getattr(it, name, None) for name in ("dataset", "collate_fn", "batch_size")] for it in source.loaders]
        samplers = [getattr(it, "sampler", None) for it in source.loaders]
        found += [[getattr(it, name, None) for name in ("weights", "indices")] for it in samplers]
        return found, names

    def _owners(self) -> list[Any]:
        trainer = self._trainer
        return [it for it in (trainer.lightning_module, trainer.datamodule, *trainer.callbacks) if it is not None]

    def _attributes(self) -> dict[_Place, object]:
        return {(at, key): it for at, owner in enumerate(self._owners()) for key, it in vars(owner).items()}

    def _inputs(self) -> _Call:
        """Return what a call may read of the trainer."""
        trainer = self._trainer
        metrics = {name: it.detach().cpu() for name, it in trainer._logger_connector._callback_metrics.items()}
        data = {}
        if trainer.datamodule is not None and (self._has_begun or trainer.ckpt_path):
            with suppress(Exception):  # it may need its loader
                data = trainer.datamodule.state_dict()
        counters = trainer.current_epoch, trainer.global_step
        return {"counters": counters, "declared": values.encode((metrics, detached(data)))}

    @contextmanager
    def _as_at(self, source: _Source, call: _Call) -> Iterator[None]:
        """Give the trainer a result of `_inputs`. Only the last loaders get their saved position, later."""
        trainer, (metrics, data) = self._trainer, unpacked(call["declared"])
        fit, device = trainer.fit_loop, trainer.strategy.root_device
        steps = fit.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        if data := attached(data):
            trainer.datamodule.load_state_dict(data)
        source.epoch = float("-inf")
        with ExitStack() as stack:
            for target, name, value in (
                (fit.epoch_progress.current, "processed", call["counters"][0]),
                (fit.epoch_progress.current, "completed", call["counters"][0]),
                (steps, "completed", call["counters"][1]),
                (trainer._logger_connector, "_callback_metrics", {name: it.to(device) for name, it in metrics.items()}),
                (fit, "_combined_loader_states_to_load", []),
            ):
                stack.callback(setattr, target, name, getattr(target, name))
                setattr(target, name, value)
            yield

    def _put_position_of_data(self, source: _Source) -> bool:
        """If only the datamodule knows the position in the epoch, it needs that for its loader. Return whether so."""
        assert self._run.resumed is not None
        own = LightningPosition.of(self._run.resumed.position)
        is_known = "seed" in own.batch or own.before_step["loop"].get("state_dict")
        if needs := source is self._train and not is_known and bool(own.before_step["data"]):
            self._trainer.datamodule.load_state_dict(own.before_step["data"])
        return needs

    def _file(self, source: _Source) -> Attachment:
        return Attachment(self._run.files.folder, source.name, source.count)

    def _write_large(self, source: _Source) -> int | None:
        """Keep the large tensors that are no weights, such as a score for each sample. Return the file's checksum."""
        found, left = {}, LARGE_BYTES
        for name, it in sorted(self._run.observed.large().items(), key=lambda it: it[1].nbytes):
            if (left := left - it.nbytes) < 0:
                break
            found[name] = it
        if not found:
            return None
        data = values.encode(found)
        self._file(source).write_bytes(data)
        return zlib.crc32(data)

    def _read_large(self, source: _Source, checksum: int | None) -> dict[str, Tensor]:
        with suppress(OSError):
            if zlib.crc32(data := self._file(source).read_bytes()) == checksum:
                return dict(unpacked(data))
        return {}
