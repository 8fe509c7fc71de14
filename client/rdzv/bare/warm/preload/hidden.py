"""Hide preloaded modules from a script until it imports them itself.

Only then do they appear in sys.modules, together with the modules that they import, and only then do their effects
happen. So the script's own imports decide what is loaded, and it can still set variables like OMP_NUM_THREADS before
them. The standard library is not hidden, because the interpreter itself searches sys.modules for parts of it.
"""

from __future__ import annotations

import contextlib
import importlib.machinery
import os
import sys
import types

from ... import unlisted
from .hooks import lineage, package_of
from .inputs import PLAIN
from .journal import ONLY_ONCE
from .recorder import namespace

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
    from types import ModuleType
    from typing import Any, Protocol

    from .environment import ImportEnvironment
    from .journal import Journal

    class Worker(Protocol):
        def returned(self, modules: Mapping[str, ModuleType], with_variables: Sequence[str]) -> None:
            """The script gets these modules. `with_variables`: those that have read or changed a variable."""

        def other_copy(self, package: str) -> None:
            """The script would find another copy of this package, but cannot use it."""

        def outdated(self, reasons: Mapping[str, str], *, is_fatal: bool) -> None:
            """These learned modules do not fit. `is_fatal`: this process cannot import them again."""


_BARE = unlisted.__package__


class Batch:
    """All that one import of the script loads, checks and does.

    A worker copies each page of the zygote in which it touches an object. So the zygote makes the batches in advance.
    """

    def __init__(self, name: str, hidden: HiddenModules, is_hidden: Container[str]) -> None:
        names, self.effects, self.used = hidden.journal.walk(name, is_hidden)
        self.names = frozenset(names)
        self.modules = {name: hidden.modules[name] for name in names if name in hidden.modules}
        self.packages = frozenset(name for name in names if "." not in name)
        self.with_variables = hidden.environment.touched_by(names)
        self.after: set[Batch] = set()  # it is complete only if these were returned
        records = [hidden.journal.records[name] for name in names if package_of(name) not in ONLY_ONCE]
        self.conditions = [(it.name, what, holds) for it in records for what, holds in it.conditions.items()]
        changed = {effect.attribute for effect in self.effects}
        found: dict[tuple[int, str], tuple[Any, str, list[Any], str, list[str]]] = {}
        # Functions of other packages in this batch. The script cannot have replaced them, but a hook can.
        self.borrowed: list[tuple[Any, str, object, str]] = []
        for record in records:
            for source, holder, attribute, value in record.attributes:
                if source in self.names:
                    if type(value) is types.FunctionType and package_of(source) != package_of(record.name):
                        self.borrowed.append((namespace(holder), attribute, value, record.name))
                else:
                    attributes = namespace(holder) or vars(holder)
                    *_, values, _, users = found.setdefault(
                        (id(holder), attribute), (attributes, attribute, [], source, [])
                    )
                    if not any(value is other for other in values):
                        values.append(value)
                    users.append(record.name)
        # A setting that this import makes itself may have any value before.
        self.attributes = [it for key, it in found.items() if key not in changed or callable(it[2][0])]


class HiddenModules:
    """The hidden modules. As a finder it returns them when they are imported."""

    _worker: Worker

    def __init__(self, journal: Journal, environment: ImportEnvironment, expected: Iterable[str]) -> None:
        """Hide all recorded modules, and undo their effects. `expected`: the script's imports, in their order."""
        self.journal, self.environment = journal, environment
        self._own_finders = set(map(id, sys.meta_path))
        for effect in reversed(journal.changes):
            assert effect.undo is not None
            effect.undo()
        self.modules = {name: sys.modules.pop(name) for name in list(sys.modules) if name in journal.records}
        self._returned: set[Batch] = set()
        self._dropped: set[str] = set()
        self._sites = set(sys.path[1:]).difference(os.environ.get("PYTHONPATH", "").split(os.pathsep))
        self._listed: dict[str, set[str]] = {}
        self._own: dict[str, dict[str, Any]] = {}  # attributes of a module that the import system overwrites
        self._one_by_one: Mapping[str, ModuleType] = {}
        self._planned: dict[str, Batch] = {}
        left = set(journal.records)
        for name in (part for wanted in expected if wanted in left for part in lineage(wanted)):
            if name in left and name in self.modules:
                batch = Batch(name, self, left)
                batch.after = {other for other in self._planned.values() if not other.names.isdisjoint(batch.used)}
                left -= batch.names
                self._planned[name] = batch

    def get(self, name: str) -> ModuleType | None:
        """Return a module, hidden or not."""
        return self.modules.get(name) or sys.modules.get(name)

    def __contains__(self, name: object) -> bool:
        """Return whether the script has yet to import this recorded module."""
        is_known = name in self.journal.records and name not in self._dropped
        return is_known and not any(name in batch.names for batch in tuple(self._returned))

    def show_all(self) -> None:
        """Undo the hiding in a zygote, which imports more. This object must not be used afterwards."""
        sys.modules.update(self.modules)
        for effect in self.journal.changes:
            effect.redo()

    def rehearse(self) -> None:
        """Use the memory that the return of modules will use. Nothing else changes."""
        for batch in self._planned.values():
            list(self._differences(batch))
            batch.modules.copy()
        self._listed.clear()

    def open(self, worker: Worker) -> None:
        """Return hidden modules to the script from now on."""
        self._worker = worker
        if self.modules:
            sys.meta_path.insert(0, self)

    # ------------------------------------------------------------------------------------------------ the finder

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name not in self.modules and name not in self._one_by_one:
            return None
        # find_spec may be called without an import, so no module is returned here.
        is_import = _is_import(sys._getframe(1))
        is_hidden = self.modules.get(name) is not None and name in self and (not is_import or self.fits(name))
        if not is_hidden and name not in self._one_by_one:
            return None
        known = getattr(self.modules[name], "__spec__", None)
        loader: Any = (
            self if is_import or name in self._one_by_one else _LaterLoader(self, getattr(known, "loader", None))
        )
        spec = importlib.machinery.ModuleSpec(name, loader, origin=getattr(known, "origin", None))
        spec.submodule_search_locations = getattr(known, "submodule_search_locations", None)
        spec.has_location = getattr(known, "has_location", False)
        return spec

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType | None:
        """Return the hidden module itself, so that loaders and patches use the right object."""
        module = self.modules.get(spec.name)
        if not isinstance(module, types.ModuleType):
            return None  # not a module object; the import system takes it from sys.modules
        self._own[spec.name] = {name: vars(module).get(name) for name in ("__spec__", "__loader__")}
        return module

    def exec_module(self, module: ModuleType) -> None:
        name = module.__spec__.name if module.__spec__ is not None else module.__name__
        vars(module).update(self._own.pop(name, {}))
        sys.modules[name] = self.modules[name]
        if name in self:
            self._give_back(name, self._batch(name))

    def _batch(self, name: str) -> Batch:
        batch = self._planned.get(name)
        if batch is None or not batch.after <= self._returned:
            left = set(self.journal.records).difference(self._dropped, *(it.names for it in tuple(self._returned)))
            if batch is not None and left.isdisjoint(batch.used):  # other imports have brought what it needs
                batch.after = set()
                return batch
            batch = Batch(name, self, left)
            self._planned = {key: it for key, it in self._planned.items() if it.names.isdisjoint(batch.names)}
            self._planned[name] = batch
        return batch

    def _give_back(self, wanted: str, batch: Batch) -> None:
        """Put modules into sys.modules, except where the script has put another object."""
        self._returned.add(batch)
        for attributes, attribute, function, user in batch.borrowed:
            if (now := attributes.get(attribute)) is not function and _is_hook_of(now, function):
                self._pass_hook_on(now, function, (user,))
        others = self._replaced(batch)
        returned = {name: it for name, it in batch.modules.items() if name not in others} if others else batch.modules
        sys.modules.update(returned)
        for name in others & ONLY_ONCE:
            self._worker.other_copy(name)
        if self._has_hooks():
            self._show_to_hooks({name: module for name, module in returned.items() if name != wanted})
        self._worker.returned(returned, [name for name in batch.with_variables if name in returned])
        for effect in batch.effects:
            if effect.is_due:
                effect.is_due = False
                effect.redo()

    def _replaced(self, batch: Batch) -> set[str]:
        """Return the modules in whose place sys.modules has another object."""
        common = batch.modules.keys() & sys.modules.keys()
        return {name for name in common if sys.modules[name] is not batch.modules[name]}

    def _has_hooks(self) -> bool:
        """Return whether the script has installed a finder before this one."""
        before = sys.meta_path[: sys.meta_path.index(self)] if self in sys.meta_path else []
        return not self._own_finders.issuperset(map(id, before))

    def _show_to_hooks(self, modules: Mapping[str, ModuleType]) -> None:
        """Import these modules one by one, for finders that the script has installed to patch modules."""
        outer, self._one_by_one = self._one_by_one, modules
        for name, module in modules.items():
            parent, _, child = name.rpartition(".")
            holder = namespace(sys.modules.get(parent))
            if (parent and "__path__" not in holder) or not namespace(module).get("__spec__"):
                continue  # it was put into sys.modules directly, without a finder
            before = holder.get(child)
            del sys.modules[name]
            importlib.import_module(name)
            if before is not None:  # restore an attribute that replaced the module after its import
                holder[child] = before
        self._one_by_one = outer

    # ------------------------------------------------------------------------------------------------ other inputs

    def fits(self, name: str) -> bool:
        """Return whether a hidden module is what an import would load now."""
        self._drop_outdated(self._batch(name))
        return name not in self._dropped

    def _drop_outdated(self, batch: Batch) -> None:
        """Drop modules that a new import would load differently, so that they are imported again."""
        reasons = dict(self._differences(batch))
        for name in reasons.keys() & ONLY_ONCE:
            self._worker.other_copy(name)
        reasons = {name: reason for name, reason in reasons.items() if package_of(name) not in ONLY_ONCE}
        if not reasons:
            return
        dropped = self.journal.dependents(reasons, lambda name: package_of(name) not in ONLY_ONCE and name in self)
        self._dropped.update(dropped)
        self._planned.clear()
        if learned := [name for name in dropped if self.journal.records[name].is_learned]:
            # An extension is initialised once in a process, and would keep using the dropped modules.
            is_fatal = any(str(namespace(self.modules.get(name)).get("__file__")).endswith(".so") for name in learned)
            self._worker.outdated({dropped[name]: reasons[dropped[name]] for name in learned}, is_fatal=is_fatal)

    def _differences(self, batch: Batch) -> Iterator[tuple[str, str]]:
        """Yield each module that would read something else now, with a reason for people."""
        earlier: set[str] = set()
        for name in batch.with_variables:
            for variable in self.environment.outdated(name) if package_of(name) not in ONLY_ONCE else ():
                if variable not in earlier:
                    yield name, f"reads {variable}, which differs between workers or rounds"
            earlier.update(self.environment.sets(name))
        for name, what, holds in batch.conditions:
            if not holds():
                yield name, f"reads {what}, which the script changes"
        for attributes, attribute, values, source, users in batch.attributes:
            now = unlisted.stock_of(attributes.get(attribute, values[0]))
            if now is not values[0] and not any(now is it or (type(now) in PLAIN and now == it) for it in values):
                if all(_is_hook_of(now, it) for it in values):
                    self._pass_hook_on(now, values[0], users)
                else:
                    yield from ((name, f"reads {source}.{attribute}, which the script changes") for name in users)
        yield from self._other_copies(batch)

    def _pass_hook_on(self, hook: object, function: object, users: Iterable[str]) -> None:
        """Give our hook to the modules that have their own name for its function, as a new import would."""
        for attributes in (namespace(self.modules.get(name)) for name in users):
            for key in [key for key, value in attributes.items() if value is function]:
                attributes[key] = hook

    def _other_copies(self, batch: Batch) -> Iterator[tuple[str, str]]:
        for name in self._replaced(batch):
            if "__file__" in namespace(batch.modules[name]) and name not in ONLY_ONCE:
                yield name, "is replaced by the script"
        for name in self._beside_script() & batch.packages:
            if self._has_other_copy(name):
                yield name, "has another copy on sys.path"

    def _beside_script(self) -> set[str]:
        """Return the names in the user's folders on sys.path."""
        folders = [folder for folder in sys.path if folder not in self._sites]
        for folder in folders:
            if folder not in self._listed:
                self._listed[folder] = set()
                try:
                    self._listed[folder].update(map(package_of, os.listdir(folder or ".")))
                except NotADirectoryError:  # an archive may have any of them
                    self._listed[folder].update(self.journal.records)
                except (OSError, TypeError):
                    continue
        return set().union(*(self._listed[folder] for folder in folders))

    def _has_other_copy(self, name: str) -> bool:
        """Return whether the current sys.path leads to another file."""
        found = importlib.machinery.PathFinder.find_spec(name)
        if found is None or found.origin is None or not found.has_location:
            return False
        known = namespace(self.modules.get(name)).get("__file__")
        with contextlib.suppress(OSError):
            if known is not None:
                return found.origin != known and not os.path.samefile(found.origin, known)
        return known is not None or name not in self.modules


class _LaterLoader:
    """The loader for a caller of importlib.util.find_spec. It may load the module later, or only read its files."""

    def __init__(self, hidden: HiddenModules, real: Any) -> None:
        self._hidden, self._real, self._chosen = hidden, real, real

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> Any:
        self._chosen = self._hidden if spec.name in self._hidden and self._hidden.fits(spec.name) else self._real
        return self._chosen.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        self._chosen.exec_module(module)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_real"), name)


def _is_hook_of(now: object, function: object) -> bool:
    """Return whether only hooks of rdzv.bare have wrapped this function. A script's wrapper would copy a mark."""
    while type(now) is types.FunctionType and now is not function and now.__globals__.get("__package__") == _BARE:
        now = vars(now).get("__wrapped__")
    return now is function


def _is_import(caller: types.FrameType) -> bool:
    """Return whether the caller of `find_spec` goes on to load the module."""
    return caller.f_back is not None and caller.f_back.f_code.co_name == "_find_and_load_unlocked"
