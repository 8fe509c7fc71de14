"""Rescue a Trainer of Lightning."""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial, reduce
from operator import getitem
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from rdzv.api import stopping
from rdzv.compat import patching
from rdzv.compat.swallowed import suppress
from rdzv.integrations.global_batch import Batch
from rdzv.integrations.lightning import RendezvousCallback
from rdzv.integrations.lightning import loader as loaders
from rdzv.integrations.lightning.batch import skip_trained
from rdzv.integrations.lightning.loop import count_begun_epoch
from rdzv.integrations.lightning.private import NAMES, OF_SAVER
from rdzv.rescue.frameworks.deepspeed import rescue as deepspeed
from rdzv.rescue.frameworks.lightning import datamodule, live_modules
from rdzv.rescue.frameworks.lightning.fetcher import PeekingFetcher, is_state_ahead
from rdzv.rescue.frameworks.lightning.pauses import Breaks
from rdzv.rescue.frameworks.lightning.position import BeforeStep, LightningPosition
from rdzv.rescue.frameworks.lightning.reloads import Reloads
from rdzv.rescue.frameworks.lightning.stream import CountedStream
from rdzv.rescue.frameworks.lightning.validation import ValidationData
from rdzv.rescue.observer import SanityChanges, added_to
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.adapter import Description, Objects
from rdzv.rescue.worker.data.draws import Draws
from rdzv.rescue.worker.drivers.trainer import AgreedStop, follow_framework, outermost, start_workers
from rdzv.rescue.worker.files.writer import WithoutCollectives
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import exchange, modules, shards, tensors
from rdzv.state.errors import Refused
from rdzv.state.values import snapshot
from rendezvousd.common.text import listed

ADVICE = 'ckpt_path="last" with the same folder of checkpoints would use it'
ACROSS_EPOCHS = "DeepSpeed accumulates gradients across the end of an epoch"
_STRATEGIES = {"DDPStrategy", "SingleDeviceStrategy", "ModelParallelStrategy", "FSDPStrategy"}  # and their subclasses
_SHAPING = ("max_epochs", "max_steps", "accumulate_grad_batches", "gradient_clip_val")
_UNSUPPORTED = ("StochasticWeightAveraging", "ModelPruning")  # they rebuild the model or its schedule
_folders: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()  # by trainer


def fit(stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
    """Stands for `Trainer.fit` under `--rescue`; see rdzv.bare.hooks."""
    with outermost() as is_outermost:
        return _fit(stock, *more, **named) if is_outermost else stock(*more, **named)


def _fit(stock: Callable[..., Any], trainer: Any, model: Any, *more: Any, **named: Any) -> Any:
    package = stock.__module__.removesuffix(".trainer.trainer")
    if not launcher_link.is_open() or not launcher_link.has_all_workers(trainer.world_size):
        return stock(trainer, model, *more, **named)
    if any(type(it).__name__.endswith("Finder") for it in trainer.callbacks):  # it trains and takes that back
        launcher_link.name_obstacle("it searches for its learning rate or its batch size")
        return stock(trainer, model, *more, **named)
    base = importlib.import_module(package).Callback
    if job.present().export and trainer.loggers:  # they would begin a run, or write into the output folder
        trainer.logger = importlib.import_module(f"{package}.loggers.logger").DummyLogger()
    added = []
    if (callback := next((it for it in trainer.callbacks if isinstance(it, RendezvousCallback)), None)) is None:
        added.append(callback := _subclass(RendezvousCallback, base)())
    with ExitStack() as stack:
        if why := _untested(trainer, package):
            launcher_link.name_obstacle(why)
        else:
            asks_newest = named.get("ckpt_path", more[3] if len(more) > 3 else None) == "last"
            added.append(_subclass(LightningAdapter, base)(trainer, callback, stack, package, asks_newest=asks_newest))
        savers = trainer.checkpoint_callbacks  # Lightning has put them last
        trainer.callbacks = [*(it for it in trainer.callbacks if it not in savers), *added, *savers]
        try:
            return stock(trainer, model, *more, **named)
        finally:
            trainer.callbacks = [it for it in trainer.callbacks if all(it is not ours for ours in added)]


@functools.cache
def _subclass(kind: type, base: type) -> Any:
    """Lightning has two names, and a trainer of one package accepts only its own callbacks."""
    return kind if issubclass(kind, base) else type(kind.__name__, (kind, base), {"__module__": kind.__module__})


def _untested(trainer: Any, package: str) -> str:
    """Return why nothing of this module may be applied to the trainer. Empty: it may."""
    if "://" in _folder_of(trainer) and not (job.present().directory or job.present().bucket):
        return "its checkpoints are not on a mounted file system. Give --rescue-dir"
    roots = {"trainer": trainer, "call": importlib.import_module(f"{package}.trainer.call")}
    roots["fetchers"] = importlib.import_module(f"{package}.loops.fetchers")
    return NAMES.obstacle("Lightning", importlib.import_module(package).__version__, roots)


def _folder_of(trainer: Any) -> str:
    """Without `dirpath`, each round would have another folder `version_N`. A first `fit()` sets it."""
    folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
    return _folders.setdefault(trainer, str(folder))


def _describe(trainer: Any) -> Description:
    """The optimizer does not exist yet. The module's own numbers may be its settings, or change in the training."""
    module, output, root = trainer.lightning_module, _folder_of(trainer), os.path.abspath(trainer.default_root_dir)
    options = {name: getattr(trainer, name, None) for name in _SHAPING}
    settings = {"the module": type(module).__name__, "precision": str(trainer.precision)}
    settings |= fingerprints.settings_of(options) | fingerprints.settings_of(module.hparams, "hparams.")
    public = {name: it for name, it in vars(module).items() if name[0] != "_" and name != "training"}
    numbers = fingerprints.settings_of(public)
    data = trainer.fit_loop._data_source.instance
    home = root if root != os.getcwd() and Path(os.path.abspath(output)).is_relative_to(root) else ""
    return Description(
        model=module,
        output=output,
        home="lightning_logs" if "://" in output else home,
        settings=settings | fingerprints.settings_of(getattr(trainer.datamodule, "hparams", {}), "datamodule."),
        details={f"values of {name}": it for name, it in (numbers | fingerprints.texts_of(module.hparams)).items()},
        data=None if data is module else data,
        put_estimates=partial(_put_estimates, trainer),
    )


def _put_estimates(trainer: Any, estimates: Mapping[str, int]) -> None:
    """The names are those of `_describe`."""
    module = trainer.lightning_module
    trainer.fit_loop.epoch_loop.max_steps = estimates["max_steps"]
    of_data = getattr(trainer.datamodule, "hparams", {})
    for prefix, owner in (("hparams.", module.hparams), ("datamodule.", of_data), ("values of ", vars(module))):
        for name in (name for name in estimates if name.startswith(prefix)):
            *outer, key = name.removeprefix(prefix).split(".")
            with suppress(Exception):  # a configuration may be frozen, and the check of the resume then shows that
                reduce(getitem, outer, owner)[key] = estimates[name]


def _added_to(trainer: Any) -> list[tuple[str, object]]:
    """Return the attributes that the script puts on its trainer. Lightning's connectors set the options there."""
    stock = next(base for base in type(trainer).__mro__ if not _is_own(base) and base.__name__ == "Trainer")
    options = (*inspect.signature(stock).parameters, "datamodule", "val_check_batch")
    return [("trainer^", added_to(trainer, options, with_private=False)), ("trainer.state^", added_to(trainer.state))]


def _obstacle(trainer: Any) -> str:
    if deepspeed.is_engine(trainer.model):
        if why := deepspeed.obstacle(trainer.model):
            return why
        if trainer.num_training_batches % trainer.accumulate_grad_batches > 0 and trainer.max_epochs != 1:
            return ACROSS_EPOCHS
    if not trainer.lightning_module.automatic_optimization:
        return "its optimisation is manual"
    for callback in trainer.callbacks:
        if any(it.__name__ in _UNSUPPORTED for it in type(callback).__mro__):
            return f"{type(callback).__name__} rebuilds its model or its schedule"
    if loaders.problem(trainer.train_dataloader):
        return f"its loader cannot continue an epoch. {loaders.cure(trainer.train_dataloader)}"
    return ""


class LightningAdapter:
    """A callback of one call of `fit()`, and the `Adapter` of its run.

    Lightning reads no file of a rescue. It gets the position of its loop, and the replayed step restores all else.
    """

    def __init__(
        self,
        trainer: Any,
        callback: RendezvousCallback,
        stack: ExitStack,
        package: str,
        *,
        asks_newest: bool,
    ) -> None:
        """`stack` takes all changes of the trainer back."""
        self.run = follow_framework(self, self._restore_shared)
        self._trainer, self._callback, self._stack, self._asks_newest = trainer, callback, stack, asks_newest
        self._call = importlib.import_module(f"{package}.trainer.call")
        self._epoch = trainer.fit_loop.epoch_loop
        self._without_folder = [it for it in self._savers() if it.dirpath is None]
        self._before_step = BeforeStep()
        self._rescued_step: int | None = None
        self._void: set[str] = set()  # checkpoints that earlier rounds have written after the rescued step
        self._sums: dict[str, Any] = {}  # over this epoch, of values that this process has not logged yet
        self._closure: Any = None  # of the present update
        self._leaves = callback.checkpoint is None  # an agreed stop writes no checkpoint of the script
        self._has_begun = self._must_resume = self._has_validated = False
        self._reloads: Reloads | None = None
        self._check = SanityChanges()
        self._validation = ValidationData(trainer)
        self._makes_loaders = False  # again, as an earlier round has
        self._stream = CountedStream(trainer, self.run.loaders.doubt)
        self._gate: Sequence[int] = (1,)  # see `stopping.gate`
        self.run.before_counting(self._take_hooks_off)
        fetchers = importlib.import_module(f"{package}.loops.fetchers")
        TorchHooks(stack).replace(fetchers._PrefetchDataFetcher, "__iter__", self._stream.iterate)
        self._replace(trainer.fit_loop, "on_load_checkpoint", self._load_loop)
        callback.puts_off_stop = self.run.hooks.puts_off_stop
        stack.callback(setattr, callback, "puts_off_stop", bool)
        self._replace(trainer._checkpoint_connector, "_restore_modules_and_callbacks", self._restore)
        self._replace(trainer._signal_connector, "_sigterm_notifier_fn", self._note_sigterm)

    def on_fit_start(self, *_: Any) -> None:
        self._put_position()

    def on_sanity_check_start(self, *_: Any) -> None:
        self._replace(self._epoch.val_loop, "setup_data", self._load_for_check)

    def on_sanity_check_end(self, *_: Any) -> None:
        self._check.end()

    def on_train_start(self, trainer: Any, module: Any) -> None:
        stand_ins: tuple[tuple[Any, str, Callable[..., Any]], ...] = (
            (trainer.fit_loop, "on_advance_start", self._begin_epoch),
            (trainer.fit_loop, "setup_data", self._load_data),
            (self._epoch, "advance", self._advance),
            (self._epoch, "on_advance_end", self._after_batch),
            (self._epoch.val_loop, "setup_data", self._load_validation),
            (self._epoch.val_loop, "run", self._validate),
            (trainer.strategy, "optimizer_step", self._update),
            (trainer.fit_loop, "on_run_end", self._finish),
            (trainer, "save_checkpoint", self._save),
            *((it, "_swap_models", self._swap) for it in trainer.callbacks if hasattr(it, "_swap_models")),
            *((it, "file_exists", partial(self._exists, it)) for it in self._savers()),
        )
        for target, name, method in stand_ins:
            self._replace(target, name, method)

    def on_train_batch_start(self, trainer: Any, _: Any, batch: Any, *__: Any) -> None:
        if self.run.is_armed:
            self.run.note_batch(batch)

    def on_before_optimizer_step(self, *_: Any) -> None:
        if self._closure is not None:
            self.run.begin_update()

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        self.run.after_hooks()
        if self.run.exports and not self.run.hooks.is_replaying:  # ModelCheckpoint saves here too, and comes next
            self.run.end_step()
            self.run.export(f"step-{trainer.global_step}.ckpt", self._export)

    def on_validation_batch_start(self, *_: Any, **__: Any) -> None:
        self._has_validated = True
        self.run.hooks.pause()

    def on_train_epoch_end(self, *_: Any) -> None:
        if self._sums:
            launcher_link.log_on_rank_0(f"the rescue does not have this epoch's value of {listed(sorted(self._sums))}")
            self._sums.clear()

    def on_exception(self, _: Any, __: Any, error: BaseException) -> None:
        self.run.close(error)

    def teardown(self, *_: Any, **__: Any) -> None:
        self.run.close()

    def position(self) -> dict[str, Any]:
        logged = {key: _states(it) | {"_forward_cache": it._forward_cache} for key, it in self._epoch._results.items()}
        summed = [key for key, it in self._epoch._results.items() if it.meta.on_epoch and not it.has_reset]
        return LightningPosition(
            before_step=self._before_step,
            batch=self._callback.state_dict(),
            callbacks={it.state_key: state for it in self._declaring() if (state := it.state_dict())},
            savers=self._read_savers(),
            outputs={name: it for name, it in self._outputs().items() if _is_number(it)},
            logged=logged | self._sums,
            summed=[*summed, *self._sums],
            metrics={name: _states(it) for name, it in self._metrics},
            has_validated=self._has_validated,
            validation=self._validation.read(self.run.observed) or None,  # `torch.load` refuses empty bytes
            loaded_in=self._trainer.fit_loop._last_train_dl_reload_epoch,
        ).stored()

    def seek(self, position: dict[str, Any]) -> None:
        own = LightningPosition.of(position)
        trainer = self._trainer
        device = trainer.strategy.root_device
        for callback in self._declaring():
            if (state := own.callbacks.get(callback.state_key)) is not None:
                callback.load_state_dict(state)
        saved = self.run.resumed
        assert saved is not None
        self._validation.put(own.validation if saved.size == trainer.world_size else None)
        # The checkpoints of a training that has ended are written, and a later one may have removed them.
        savers = self.run.files.relocated(saved.shared["savers"] if saved.is_final else own.savers)
        for saver, (state, private) in zip(self._savers(), savers, strict=False):
            if saver in self._without_folder:
                saver.dirpath = state["dirpath"]
            saver.load_state_dict(state | {"dirpath": saver.dirpath})  # in a new folder it would forget its best models
            vars(saver).update(private)
        self._note_place()
        for name, it in self._outputs().items():  # hooks may keep an average of the loss
            if _is_number(it) and name in own.outputs:
                result = self._closure._result
                then = own.outputs[name]
                then = then.to(it.device, copy=True) if isinstance(then, Tensor) and isinstance(it, Tensor) else then
                (vars(result) if name == "loss" else result.extra)[name] = then
        results, metrics = self._epoch._results, dict(self._metrics)
        pairs = [(results.get(key), it) for key, it in own.logged.items()]
        for holder, states in (*pairs, *((metrics.get(name), it) for name, it in own.metrics.items())):
            if holder is not None:
                self._put_states(holder, states)
        self._sums = {key: own.logged[key] for key in own.summed if key not in results}
        if self._sums:
            self._replace(results, "update_metrics", self._log)
        logged = {name: it.to(device) for name, it in own.batch["metrics"].items()}
        trainer._logger_connector._callback_metrics.update(logged)
        trainer.should_stop = own.batch["should_stop"]
        self._has_validated = own.has_validated

    def _shared(self, *, is_copied: bool, is_dry_run: bool) -> dict[str, Any]:
        added = {}
        # A snapshot is made in each step. So hooks, which may also write files, run only if one reads what they add.
        is_wanted = not is_copied or any(self._hooks("on_load_checkpoint"))
        if is_wanted and (hooks := list(self._hooks("on_save_checkpoint"))):
            stock = set(checkpoint := self._skeleton())
            with WithoutCollectives():
                for hook in hooks:
                    hook(checkpoint)
            added = {name: it for name, it in checkpoint.items() if name not in stock}
            added = live_modules.by_name(added, self._trainer.lightning_module)
        extra = {"added": added, "savers": self._read_savers()}
        if is_copied and not all(map(tensors.is_small, tensors.leaves(added))):
            raise Refused("on_save_checkpoint adds large tensors, which a snapshot does not have")
        return dict(snapshot(extra)) if is_copied else extra  # another thread stores it during the next step

    def _restore_shared(self, extra: dict[str, Any]) -> None:
        for hook in self._hooks("on_load_checkpoint") if extra["added"] else ():
            hook(self._skeleton() | live_modules.resolved(extra["added"], self._trainer.lightning_module))

    def identity(self) -> Description:
        return _describe(self._trainer)

    def objects(self) -> Objects:
        trainer, module = self._trainer, self._trainer.lightning_module
        if why := _obstacle(trainer):
            raise Refused(why)
        callbacks = ((type(it).__name__, it) for it in trainer.callbacks)
        if _STRATEGIES.isdisjoint(it.__name__ for it in type(trainer.strategy).__mro__):
            launcher_link.name_untested(type(trainer.strategy).__name__)
        wrappers = [("wrapper", trainer.model)] if shards.has_private_shards(trainer.model) else []
        data: list[tuple[str, object]] = []
        if self._reloads is not None:  # a loader's data leaves out a root, which may have its collator
            data = [("trainer", SimpleNamespace(datamodule=trainer.datamodule))]
        elif trainer.datamodule is not None:
            data = [(datamodule.NAME, datamodule.attributes_of(trainer.datamodule))]
        added = _added_to(trainer)
        found = Objects(
            models={"model": module},
            optimizers=trainer.optimizers,
            others=[("the model", SimpleNamespace(hparams=module.hparams)), *callbacks, *wrappers, *data, *added],
            stateful=[*(it.scheduler for it in trainer.lr_scheduler_configs), trainer.precision_plugin],
            kept_frozen=list(module.parameters()),  # a checkpoint of Lightning has all weights
        )
        return deepspeed.with_engine(found, trainer.model) if deepspeed.is_engine(trainer.model) else found

    def _replace(self, target: Any, name: str, method: Callable[..., Any]) -> None:
        NAMES.wrap(self._stack, target, name, method)

    def _take_hooks_off(self, stack: ExitStack) -> None:
        """Lightning skips a hook that is None."""
        self._gate = stopping.gate()
        for name in ("on_train_batch_start", "on_before_optimizer_step", "on_train_batch_end"):
            stack.enter_context(patching.replace(self, name, None))

    def _savers(self) -> list[Any]:
        return [it for it in self._trainer.callbacks if hasattr(it, "_last_global_step_saved")]

    def _put_states(self, metric: Any, states: dict[str, Any]) -> None:
        device = self._trainer.strategy.root_device
        moved = {name: it.to(device, copy=True) if isinstance(it, Tensor) else it for name, it in states.items()}
        vars(metric).update(moved, _computed=None)

    def _put_position(self) -> None:
        """Call this when the strategy is set up and the rescue is chosen."""
        fit_loop = self._trainer.fit_loop
        if self.run.resumed is not None:
            fit_loop.load_state_dict(LightningPosition.of(self.run.resumed.position).before_step["loop"])
            count_begun_epoch(fit_loop)
            fit_loop.restarting = True
            if not self._makes_loaders:
                self._load_loader_states()
            warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before the epoch ended")

    def _load_loop(self, stock: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        self._stream.load(stock, state, is_checkpoint=self.run.resumed is None)

    def _load_loader_states(self) -> None:
        fit_loop = self._trainer.fit_loop
        if fit_loop._data_fetcher is not None and fit_loop._combined_loader_states_to_load:  # it has its loader
            fit_loop._load_combined_loader_states()
            iter(fit_loop._data_fetcher)

    def _load_datamodule(self, own: LightningPosition) -> None:
        if own.before_step["data"] and self._trainer.datamodule is not None:
            self._trainer.datamodule.load_state_dict(own.before_step["data"])

    def _note_place(self) -> None:
        """Experiments with one root folder differ in their `version_N`."""
        self.run.files.note_checkpoint_folder(str(getattr(self._trainer.checkpoint_callback, "dirpath", None) or ""))

    def _read_savers(self) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        savers = self._savers()
        return [(it.state_dict(), {at: getattr(it, at) for at in OF_SAVER if hasattr(it, at)}) for it in savers]

    def _outputs(self) -> dict[str, Any]:
        """Return what `training_step` has returned for the present update."""
        result = getattr(self._closure, "_result", None)
        return {} if result is None else dict(result.asdict())

    def _declaring(self) -> list[Any]:
        """Return the callbacks whose `state_dict` is read in each step. The others have their tensors in attributes."""
        apart = [self._callback, *self._savers()]
        callbacks = (it for it in self._trainer.callbacks if it not in apart)
        return [it for it in callbacks if not (_is_own(it.state_dict) and _has_large_state(it))]

    def _hooks(self, name: str) -> Iterator[Callable[[dict[str, Any]], None]]:
        trainer, module = self._trainer, self._trainer.lightning_module
        yield from (partial(hook, trainer, module) for it in trainer.callbacks if _is_own(hook := getattr(it, name)))
        if _is_own(getattr(module, name)):
            yield getattr(module, name)

    def _skeleton(self) -> dict[str, Any]:
        trainer, module = self._trainer, self._trainer.lightning_module
        would_gather = any(map(shards.has_private_shards, module.modules()))
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "state_dict": dict(module.named_parameters()) if would_gather else module.state_dict(),
            "optimizer_states": [it.state_dict() for it in trainer.optimizers],
            "lr_schedulers": [it.scheduler.state_dict() for it in trainer.lr_scheduler_configs],
            "callbacks": {},
            "loops": {},
        }

    # ------------------------------------------------------------------------------------ stand-ins for methods

    def _restore(self, stock: Callable[..., None], path: Any = None, *more: Any, **named: Any) -> None:
        """Lightning reads its checkpoint here. The process group exists by now."""
        if why := exchange.obstacle():
            launcher_link.name_obstacle(why)
            self._trainer.callbacks.remove(self)
            self._stack.close()
            stock(path, *more, **named)
            return
        trainer, run, asked = self._trainer, self.run, None if path is None else os.fspath(path)
        self._note_place()
        if trainer.reload_dataloaders_every_n_epochs:  # the hook `setup` may have set it
            self._reloads = Reloads(trainer, run, self._stack)
        chosen = run.resume(asked, asks_newest=self._asks_newest, advice=ADVICE)
        if chosen != asked and chosen is not None and not chosen.startswith(str(run.files.folder.stem)):
            for saver in self._without_folder:  # or it would forget its best models
                saver.dirpath = os.path.dirname(chosen)
        self._note_place()
        with modules.keeping_tuples(trainer.optimizers):
            stock(chosen, *more, **named)
        if self._leaves and run.files.is_shared:
            self._callback.checkpoint = str(run.files.folder.file(".ckpt"))
            self._stack.callback(setattr, self._callback, "checkpoint", None)
        if run.resumed is not None:
            own = LightningPosition.of(run.resumed.position)
            self._callback.load_state_dict(own.batch | {"is_begun": True})
            self._stream.expect(own.before_step, is_resized=run.resumed.size != trainer.world_size)
            if self._reloads is not None and (saved := run.resumed.row.loaders):
                self._makes_loaders = True
                self._reloads.resume(saved)
            else:
                self._load_datamodule(own)
            if self._reloads is None and own.loaded_in is not None and "seed" in own.batch:  # others may resume by it
                self._replace(trainer.fit_loop, "setup_data", partial(self._load_in, own.loaded_in))
        if trainer.strategy.restore_checkpoint_after_setup:  # `on_fit_start` has passed
            self._put_position()

    def _begin_epoch(self, stock: Callable[[], None]) -> None:
        """Attributes are carried once they differ from those of the beginning. So that precedes the hooks of the first
        epoch, which another round may not run."""
        if not self._has_begun:
            self._begin()
        if self._pauses.are_epochs_common:
            self.run.hooks.save_soon()
        if self._reloads is not None:
            self._reloads.begin_epoch()
        stock()
        if not self._must_resume:
            self.run.loaders.begin_epoch()

    def _load_in(self, epoch: int, stock: Callable[[], None]) -> None:
        """The only loader of a training may depend on the epoch in which it was made."""
        done = self._trainer.fit_loop.epoch_progress.current
        now, done.completed = done.completed, epoch
        try:
            stock()
        finally:
            done.completed = now

    def _load_data(self, stock: Callable[[], None]) -> None:
        """A script may also set the option during its training, or drop the loaders."""
        before = (fit_loop := self._trainer.fit_loop)._combined_loader
        stock()
        if self._reloads is None and fit_loop._combined_loader is not before:
            self.run.observed.disable("it gets a new loader. Pass reload_dataloaders_every_n_epochs to its Trainer")

    def _load_for_check(self, stock: Callable[[], None]) -> None:
        stock()
        if (trainer := self._trainer).sanity_checking:
            data = datamodule.data_of(_loaders_of(self._epoch.val_loop))
            self._check = SanityChanges([trainer.lightning_module, trainer.datamodule, *trainer.callbacks, *data])

    def _load_validation(self, stock: Callable[[], None]) -> None:
        loop = self._epoch.val_loop
        if self._reloads is not None or loop._combined_loader is not None or not self.run.is_armed:
            return stock()
        owners = [self._trainer.lightning_module, *self.run.observed.roots]
        datamodule.make_validation(self.run.observed.graph, owners, stock, partial(_loaders_of, loop))
        return self._follow_validation()

    def _follow_validation(self) -> None:
        of_training = _loaders_of(self._trainer.fit_loop)
        self._validation.follow(_loaders_of(self._epoch.val_loop), of_training, self.run.observed.graph)

    def _follow_data(self) -> None:
        self.run.loaders.follow(self._trainer.fit_loop._combined_loader.flattened, self._stream.parts_of)
        if self._reloads is not None:
            self._reloads.begin()
        elif self.run.is_armed:
            found = [*_loaders_of(self._trainer.fit_loop), *_loaders_of(self._epoch.val_loop)]
            datamodule.leave_out_data(self.run.observed.graph, found)
            self._follow_validation()

    def _begin(self) -> None:
        module = self._trainer.lightning_module
        self._has_begun = True
        self._pauses = Breaks(self._trainer)
        self._has_engine = deepspeed.is_engine(self._trainer.model)
        saver = self._trainer.checkpoint_callback
        if getattr(saver, "monitor", None) and "Async" not in type(self._trainer.strategy.checkpoint_io).__name__:
            self.run.files.follow_best(lambda: saver.best_model_path)
        self._metrics = [(name, it) for name, it in module.named_modules() if hasattr(it, "_defaults")]
        if self._reloads is not None:
            self._reloads.prepare()
        self._require_same_batch()
        for saver in self._savers() if self.run.exports else ():
            saver.save_top_k = -1  # no rotation may follow an accumulated batch
        with self._check.undone():
            self.run.begin(self._follow_data, self._reloads)
        if self.run.is_armed:
            self.run.observed.graph.imported -= self._check.imported
        self._must_resume = self.run.resumed is not None
        if self._makes_loaders and self.run.resumed is not None:
            self._load_datamodule(own := LightningPosition.of(self.run.resumed.position))
            skip_trained(self._trainer, own.batch | {"is_begun": True})
            self._load_loader_states()

    def _require_same_batch(self) -> None:
        """No setting need show the batch of a loader."""
        if self.run.resumed is None or self.run.changes is None:
            return
        states = LightningPosition.of(self.run.resumed.position).batch, self._callback.state_dict()
        sizes = [Batch.from_json(state["batch"]).size for state in states if "batch" in state]
        if len(set(sizes)) > 1:
            launcher_link.refuse(f"it cannot change the global batch from {sizes[0]} to {sizes[1]}")

    def _resume(self) -> None:
        """Call this before the first batch of the replayed step."""
        trainer, saved, self._must_resume = self._trainer, self.run.resumed, False
        assert saved is not None
        self._rescued_step = saved.step if saved.is_by_this_job else None  # between two jobs, another run may save
        self._void = self.run.files.checkpoints_since(saved.step)
        for saver in self._savers():
            saver._last_global_step_saved = trainer.global_step  # the weights are a step further
        is_kept = not self._epoch.val_loop._should_reload_val_dl
        if is_kept and (LightningPosition.of(saved.position).has_validated or trainer.num_sanity_val_steps):
            start_workers(_loaders_of(self._epoch.val_loop))
        if trainer.fit_loop.restarted_mid_epoch:  # Lightning leaves these out, and they may set what the epoch needs
            self._call._call_callback_hooks(trainer, "on_train_epoch_start")
            self._call._call_lightning_module_hook(trainer, "on_train_epoch_start")
        if self.run.loaders.begin_epoch() and trainer.current_epoch and self._stream.start is None:
            self._fork_again(trainer.fit_loop._combined_loader.flattened)
        self._callback.end_restart()

    def _fork_again(self, found: list[Any]) -> None:
        """Lightning starts loader processes before the hooks of its first epoch, and after those of later ones."""
        if not any(getattr(it, "num_workers", 0) and not getattr(it, "persistent_workers", True) for it in found):
            return
        if isinstance(batches := getattr(found[0], "batch_sampler", None), loaders.Batches):
            batches.resume(batches.seed, batches.skip_batches)
            iter(self._trainer.fit_loop._data_fetcher)
        elif loop := self.run.resumed and LightningPosition.of(self.run.resumed.position).before_step["loop"].get(
            "state_dict"
        ):
            self._trainer.fit_loop.on_load_checkpoint(loop)
            self._load_loader_states()

    def _advance(self, stock: Callable[..., None], fetcher: Any) -> None:
        """A batch begins, and is not yet read from its loader."""
        trainer = self._trainer
        if self._leaves and self.run.is_off:  # no round would load the checkpoint of a stop
            self._callback.checkpoint = None
        resumes = self._must_resume
        if resumes:
            self._resume()
        if self._stream.start is not None:
            draws = partial(Draws, self.run.files.folder) if self.run.is_armed else None
            self._stream.arrive(draws, is_replayed=self.run.resumed is not None)
        if self._epoch.batch_progress.current.ready % trainer.accumulate_grad_batches == 0:
            step = trainer.global_step + 1
            is_read = self.run.plan_step(must_save=self._pauses.follow(step))
            if (counted := self.run.counted_step) is not None:
                counted.number = step
            else:
                batch = f"batch {self._epoch.batch_progress.current.ready} of epoch {trainer.current_epoch}"
                self.run.begin_step(step, batch, self._shared)
                self._callback.numbers_steps = not self.run.files.had_ended
            if is_read:
                self._read_position()
        if self._stream.start is not None:
            fetcher = self._stream
        elif resumes and is_state_ahead(trainer, fetcher):
            assert self.run.resumed is not None
            self._before_step = LightningPosition.of(self.run.resumed.position).before_step
            fetcher = PeekingFetcher(fetcher, self._before_step["loop"]["state_dict"].get("combined_loader", []))
        stock(fetcher)

    def _read_position(self) -> None:
        trainer = self._trainer
        if self.run.is_armed:
            data = trainer.datamodule.state_dict() if trainer.datamodule is not None else {}
            self._before_step = {"loop": trainer.fit_loop.state_dict(), "data": snapshot(data)}
            if self._stream.start is not None:
                self._before_step["stream"] = self._stream.start
            if not self._epoch.batch_progress.current.ready:
                states = self._before_step["loop"]["state_dict"].get("combined_loader", [])
                loaders.correct_unread_states(trainer.fit_loop._combined_loader.flattened, states)

    def _update(self, stock: Callable[..., Any], optimizer: Any, closure: Any, *more: Any, **named: Any) -> Any:
        trainer = self._trainer
        if self._has_engine:  # it gets each batch, and counts them by itself
            accumulates = trainer.fit_loop._should_accumulate()
            if accumulates and trainer.model.is_gradient_accumulation_boundary():
                self.run.observed.disable(ACROSS_EPOCHS)
                self.run.hooks.release_weights(is_update=True)
            if accumulates:
                return stock(optimizer, closure, *more, **named)
        self._closure = closure
        result = stock(optimizer, closure, *more, **named)  # it runs the forward and the backward pass too
        self._closure = None
        (self.run.end_update if self.run.counted_step is None else self.run.count_update)(trainer.global_step + 1)
        return result

    def _after_batch(self, stock: Callable[..., None], *more: Any) -> None:
        if self.run.counted_step is not None and not (self._gate[0] or self._epoch.batch_progress.is_last_batch):
            stock(*more)
            return
        if self.run.hooks.is_replaying:
            return  # a validation between two batches of this step is done, and had other weights
        self.run.after_hooks()
        self.run.end_step()
        stop = AgreedStop(self._callback.must_stop, self._leaves, self._callback.go_on)
        self.run.between_steps(self._trainer.global_step, stop)
        if self._epoch.batch_progress.is_last_batch:  # the hooks of the epoch's end may swap the weights
            self.run.hooks.release_weights()
        stock(*more)
        if self.run.files.ends_at(self._trainer.global_step) and not self._trainer.fit_loop.done:
            self._trainer.should_stop = True

    def _export(self, path: Path) -> None:
        trainer = self._trainer
        type(trainer).save_checkpoint(trainer, path, weights_only=False)
        trainer.strategy.checkpoint_io.teardown()  # waits for a write in the background

    def _validate(self, stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
        self.run.hooks.release_weights()
        if self._pauses.are_validations_common:
            self.run.hooks.save_soon()
        self._validation.note_validation()
        return stock(*more, **named)

    def _save(self, stock: Callable[..., None], filepath: Any, *more: Any, **named: Any) -> None:
        if self.run.hooks.is_replaying or self.run.files.are_superseded or self.run.exports:
            return
        self.run.end_step()
        is_whole = not named.get("weights_only", more[0] if more else False)
        can_resume = (
            is_whole and "://" not in os.fspath(filepath) and not loaders.problem(self._trainer.train_dataloader)
        )
        with self.run.saving(os.fspath(filepath), self._trainer.global_step, can_resume=can_resume):
            stock(filepath, *more, **named)
        self._void.discard(os.path.abspath(filepath))

    def _exists(self, saver: Any, stock: Callable[..., bool], filepath: Any, trainer: Any) -> bool:
        """A checkpoint that is written again must replace the first one, and not get the name `-v1`."""
        if not stock(filepath, trainer):
            return False
        path = os.path.abspath(filepath)
        step = self._rescued_step
        is_void = path in self._void or (step is not None and self.run.files.is_written_since(step, path))
        return filepath in saver.best_k_models or not trainer.strategy.broadcast(is_void)

    def _log(self, stock: Callable[..., None], key: str, *more: Any) -> None:
        if key in self._sums:
            self._put_states(self._epoch._results[key], self._sums.pop(key))
        stock(key, *more)

    def _note_sigterm(self, *_: Any) -> None:
        """Lightning would broadcast from its handler. That meets another collective of the peers, and aborts them."""
        self._trainer._signal_connector.received_sigterm = True

    def _swap(self, stock: Callable[[Any], None], module: Any) -> None:
        self.run.hooks.swap(partial(stock, module))

    def _finish(self, stock: Callable[[], None]) -> None:
        self.run.finish()
        stock()
        if self.run.files.has_saved_end:
            self.run.files.restore_end()
        self.run.files.keep_end({}, loaded=None)


def _loaders_of(loop: Any) -> list[Any]:
    return [] if loop._combined_loader is None else list(loop._combined_loader.flattened)


def _is_own(method: Any) -> bool:
    """Return whether the script or a third package has defined this method."""
    return getattr(method, "__module__", "").partition(".")[0] not in ("lightning", "pytorch_lightning", "rdzv")


def _has_large_state(callback: Any) -> bool:
    return not all(map(tensors.is_small, tensors.leaves(callback.state_dict())))


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) or (isinstance(value, Tensor) and value.numel() == 1)


def _states(metric: Any) -> dict[str, Any]:
    """Return the sums of a torchmetrics.Metric over this epoch. Lists of predictions would be too large."""
    return {name: it for name in metric._defaults if isinstance(it := getattr(metric, name), Tensor)}
