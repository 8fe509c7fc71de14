"""Import modules in a zygote, and leave out those that a fork must not have."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import time

from . import known, process_state, source
from .effects import ArrowTypes, Lists, Output, record_logging
from .environment import ImportEnvironment
from .hazards import NOT_INSTALLED, Hazards, Refused
from .hidden import HiddenModules
from .hooks import Hooks, is_standard, lineage, package_of
from .inputs import Inputs
from .installed import Stamps, is_users
from .journal import ONLY_ONCE
from .patches import Patches
from .recorder import Observer, Recorder, namespace
from .surroundings import Stage
from .tested import is_listed

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any, NoReturn

    from .lesson import Step, Task

# With this variable torch.cuda.is_available() asks NVML, so modules that call it during their import can be preloaded.
HARMLESS_CUDA_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
# --preload-later imports with a quarter of one processor. (Forked workers would inherit a lower priority, and imports
# in a thread would leave thread-local state behind.)
RESTS = 3
NO_THREAD = "turn that thread off in its library, as UCX_VFS_ENABLE=n does for `fuse`, or give --start-method=exec"


class Unfit(Exception):
    """This process cannot be forked safely. The text is for users."""


class Importer(Observer):
    """The imports of a zygote, and of the zygotes that it was forked from."""

    hidden: HiddenModules

    def __init__(
        self, report: Callable[[dict[str, Any]], None], is_too_late: Callable[[str, str], bool | None]
    ) -> None:
        """`is_too_late`: whether the script sets a variable that a module has read for good. None: the module can read
        it again. Raises Unfit."""
        if more := process_state.threads() - 1:
            raise Unfit(f"sitecustomize or a .pth file {process_state.has_started_threads(more)}\n{NO_THREAD}")
        self.report = report
        self._is_too_late = is_too_late
        os.environ.setdefault(HARMLESS_CUDA_CHECK, "1")
        self.environment = ImportEnvironment(frozenset((HARMLESS_CUDA_CHECK,)))
        self.stamps = Stamps()
        self._recorder = Recorder(self.environment)
        self._journal = self._recorder.journal
        self._expected: list[str] = []  # the imports of the script
        self._named: list[str] = []
        self._left_out: dict[str, list[str]] = {}  # as in Task
        self._untested: set[str] = set()  # steps that were skipped
        self._varies: dict[str, list[str]] = {}
        self._knows_variables = False
        self._is_spoilt = False  # a module that is left out has run in this process
        self._loaded: list[str] = []  # by the present step
        self._rested_at: float | None = None

    def import_base(self, name: str) -> None:
        """Import torch, or a module of rdzv. The first round waits for them, and they are known to be safe, so most
        checks are left out. Raises Unfit, and the module's exceptions."""
        self.report({"is": "importing", "name": name})
        self._named.append(name)
        with self._recording(checks=False):
            self._import(name)
        if problem := process_state.fork_problem():
            remedy = "" if problem == process_state.USES_CUDA else f"\n{NO_THREAD}"
            raise Unfit(f"import {name}: it {problem}{remedy}")

    def run(self, task: Task, option: str) -> None:
        """Import more modules. `option`: the one with which the user has named some of them. Raises Unfit, after which
        the same task gets further in another process."""
        self._left_out, self._varies = task["left_out"], task["varies"]
        self._recorder.trusted = frozenset((*task["named"], *task["trusted"]))
        self._knows_variables = bool(task["surroundings"])
        self._rested_at = time.thread_time() if task["is_slow"] else None
        stage, patches = Stage(self.environment.before), Patches(self._journal)
        vouched = {*task["vouched"], *self._recorder.trusted}
        self._expected += [name for name, *_ in task["steps"]]
        self._named += task["named"]
        if task["steps"]:
            self.stamps.add_sites()
        with contextlib.closing(stage), self._recording(checks=True) as hooks, self._checking(hooks, stage):
            self._recorder.observers.append(patches)
            for name, surroundings, attributes, importer in self._steps(task):
                with contextlib.suppress(OSError):
                    stage.set_up(task["surroundings"][surroundings] if surroundings >= 0 else {})
                self._recorder.learns = name not in self._recorder.trusted
                if self._may_learn(name, importer, vouched):
                    self._take_step(name, attributes, patches, option if name in task["named"] else "")
            del patches  # the collection that follows would read all its copies
        self._report_left_out()
        self.report({"is": "untested", "modules": sorted(self._untested.difference(self._journal.records))})
        if self._is_spoilt:
            raise Unfit("")

    def hide(self) -> None:
        process_state.release_nvml()
        self._recorder.record_late_attributes()
        self.hidden = HiddenModules(self._journal, self.environment, [*self._expected, *self._named])

    @contextlib.contextmanager
    def _recording(self, *, checks: bool) -> Iterator[Hooks]:
        hooks, umask = Hooks(), os.umask(0o077)
        os.umask(umask)
        variables = {name: value for name, value in known.LOAD_VARIABLES.items() if name not in os.environ}
        for name, value in variables.items():
            os.putenv(name, value)
        gc.disable()  # this saves an eighth of the time, because imports create almost no garbage
        self._recorder.observers = [self]
        self._recorder.start(hooks)
        try:
            yield hooks
        finally:
            hooks.remove(aliases=checks)
            self._recorder.observers = []
            if checks:
                if not self._is_spoilt:  # otherwise this process ends soon
                    gc.collect()
                gc.freeze()  # or each of the older generations would read all new objects again
            gc.enable()
            os.umask(umask)
            for name in variables:
                os.unsetenv(name)

    @contextlib.contextmanager
    def _checking(self, hooks: Hooks, stage: Stage) -> Iterator[None]:
        recorder = self._recorder
        output = Output(recorder, self._refuse)
        lists = Lists(recorder, hooks, output)
        record_logging(recorder, hooks, output)
        inputs = Inputs(recorder, hooks, stage, self.stamps)
        hazards = Hazards(recorder, hooks, self._refuse, self._must_not_read)
        recorder.observers += [lists, ArrowTypes(recorder, hooks), inputs, hazards, output]
        try:
            yield
        finally:
            recorder.observers = []
            lists.close()
            output.close()

    # ------------------------------------------------------------------------------------------------ steps

    def _steps(self, task: Task) -> Iterator[Step]:
        """Yield the steps of a task. The last ones depend on the modules that the earlier ones have imported."""
        last = len(task["surroundings"]) - 1
        yield from task["steps"]
        for name in task["named"]:
            yield name, last, [], ""
        for name in source.later_modules(task):
            self._expected.append(name)
            yield name, last, [], ""

    def _may_learn(self, name: str, importer: str, vouched: set[str]) -> bool:
        """Return whether a module is listed, or one that the zygote has learned imports it."""
        package = package_of(name)
        is_new = package not in sys.modules and package not in self._left_out and package not in self._untested
        if is_new and self._recorder.is_learning and is_users(package):
            self._left_out[package] = [package, NOT_INSTALLED]
        if is_listed(name, vouched) or importer in self._journal.records or package in self._left_out:
            return True
        self._untested.add(name)
        return False

    def _take_step(self, name: str, attributes: list[str], patches: Patches, option: str) -> None:
        """Import a module, and then take attributes from it, which may import more."""
        for part in lineage(name):
            self._forget_if_outdated(part)
            if part in self._left_out and not option:
                return
            if part not in sys.modules:
                self.report({"is": "importing", "name": name if option else part})
                if not self._try(part, "", patches, f"{option} {name}" if option else ""):
                    return
        for attribute in attributes:
            if attribute not in namespace(sys.modules[name]) and f"{name}.{attribute}" not in self._left_out:
                self.report({"is": "importing", "name": f"{name}.{attribute}"})
                self._try(name, attribute, patches, "")

    def _try(self, name: str, attribute: str, patches: Patches, wish: str) -> bool:
        """Make one import, and return whether it has succeeded. `wish`: the option that names it, with its value."""
        whole = f"{name}.{attribute}".rstrip(".")
        needs_patches = not self._is_spoilt  # also for a standard name, whose import may load any module
        if needs_patches:
            patches.copy_new()
        threads, count, failure = process_state.threads(), len(sys.modules), ""
        try:
            self._import(name, attribute)
        except Refused:
            self._is_spoilt = True
            self._left_out.setdefault(whole, self._left_out.get(self._loaded[0], [whole, "is refused"]))
        except BaseException as error:  # noqa: BLE001  also SystemExit
            is_missing = isinstance(error, ModuleNotFoundError)
            failure = str(error) if is_missing else f"{type(error).__name__}: {error}"
            if wish:
                self.report({"is": "refused", "text": f"import {wish.partition(' ')[2]}: {failure}"})
            elif not (is_missing and getattr(error, "name", "") == whole):
                self._left_out[whole], self._is_spoilt = [whole, f"fails in the zygote: {failure}"], True
        # A test fork takes some hundredths of a second. The driver itself knows of CUDA.
        needs_fork = wish or (process_state.has_cuda() and not self._is_spoilt)
        if needs_fork and (problem := process_state.fork_problem(threads)):
            self._left_out[whole], self._is_spoilt = [whole, problem], True
        if needs_patches and self._is_spoilt:
            self.report({"is": "spoilt"})
        if wish and whole in self._left_out:
            self._report_left_out()
            raise Unfit(f"{wish}: it {self._left_out[whole][1]}")
        records = [self._journal.records[it] for it in dict.fromkeys(self._loaded) if it in self._journal.records]
        if not self._is_spoilt and records and len(sys.modules) > count:
            patches.record(records)
        return not failure and whole not in self._left_out

    def _import(self, name: str, attribute: str = "") -> None:
        self._loaded = []
        self.environment.next_import()
        try:
            __import__(name, fromlist=[attribute] if attribute else [])
            self._expected += self._loaded[:1] if attribute else []
        finally:
            if (owner := self._journal.records.get(name)) is not None:
                for stranger in self._recorder.strangers():
                    self._recorder.adopt(stranger, owner)

    def _forget_if_outdated(self, name: str) -> None:
        """Forget a module of the first zygote that has read a variable which the script sets, as workers do."""

        def may_go(other: str) -> bool:
            return package_of(other) not in ONLY_ONCE and not self._journal.records[other].is_learned

        if self._recorder.is_learning and "." not in name and name in self._journal.records and may_go(name):
            parts = [
                part for part in self.environment.touching() & self._journal.records.keys() if package_of(part) == name
            ]
            outdated = [it for it in parts if set(self.environment.outdated(it)) - set(self.environment.sets(it))]
            for other in self._journal.dependents(outdated, may_go) if outdated else ():
                self._recorder.forget(other)

    # ------------------------------------------------------------------------------------------------ modules

    def begin(self, name: str) -> None:
        self._loaded.append(name)
        if name in self._left_out:
            self._leave_out_stack(self._left_out[name])
        if self._rested_at is not None:
            time.sleep((time.thread_time() - self._rested_at) * RESTS)
            self._rested_at = time.thread_time()

    def end(self, name: str) -> None:
        file = namespace(sys.modules.get(name)).get("__file__")
        if isinstance(file, str) and not is_standard(name) and (self._recorder.is_learning or "." not in name):
            self.stamps.add(file, name)

    def _must_not_read(self, module: str, variable: str) -> bool:
        if (is_too_late := self._is_too_late(module, variable)) is None:
            return False
        if is_too_late and not self._knows_variables:
            self._refuse(f"reads {variable}, which the script sets")
        varies = variable in self._varies.get("", ()) or variable in self._varies.get(module, ())
        return varies and (is_too_late if package_of(module) in ONLY_ONCE else self._recorder.is_learning)

    def _refuse(self, reason: str) -> NoReturn:
        name = self._recorder.stack[-1].name
        self._leave_out_stack(self._left_out.get(name, [name, reason]))

    def _leave_out_stack(self, cause: list[str]) -> NoReturn:
        for record in self._recorder.stack:
            self._left_out.setdefault(record.name, cause)
        self._is_spoilt = True
        self.report({"is": "left_out", "modules": {cause[0]: cause}})  # a later module may end this process
        raise Refused

    def _report_left_out(self) -> None:
        records = self._journal.records
        found = self._journal.dependents(self._left_out, lambda name: records[name].is_learned)
        self.report({"is": "left_out", "modules": {name: self._left_out[cause] for name, cause in found.items()}})
