"""Record what an import changes in modules and classes that existed before it, as Lightning wraps torch.compile."""

from __future__ import annotations

import gc
import sys
import types
from functools import partial
from operator import is_

from .dict_versions import DictVersions
from .hooks import MISSING, is_standard, package_of, put
from .inputs import PLAIN
from .journal import Effect
from .recorder import Observer, namespace

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any

    from .journal import Journal, Record

# Their attributes are the state of the zygote, or caches.
_NOT_PATCHED = ("__main__", "__mp_main__", "tempfile", "mimetypes", "time")
_CLASS_ATTRIBUTES = vars(type)["__dict__"]  # a metaclass may override it


class Patches(Observer):
    """Copies of the attributes of all modules and classes. A comparison can take a tenth of a second, so it is
    made once for each import of the script, not for each module."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._modules = set(_NOT_PATCHED)
        self._copies: list[tuple[str, Any, Any, dict[str, Any]]] = []  # module, holder, its attributes, a copy
        self._holders: set[int] = set()
        self._versions = DictVersions()

    def copy_new(self) -> None:
        for name in sys.modules.keys() - self._modules:
            self._copy(name)

    def end(self, name: str) -> None:
        if is_standard(name) and name in sys.modules and name not in self._modules:  # it will not be hidden
            self._copy(name)

    def _copy(self, name: str) -> None:
        self._modules.add(name)
        attributes = namespace(module := sys.modules[name])
        self._add(name, module, attributes)
        for value in list(attributes.values()):
            if issubclass(type(value), type) and vars(value).get("__module__") == name:
                [behind_proxy] = gc.get_referents(_CLASS_ATTRIBUTES.__get__(value))
                self._add(name, value, behind_proxy)

    def _add(self, module: str, holder: object, attributes: dict[str, Any]) -> None:
        if (key := id(holder)) not in self._holders:
            self._holders.add(key)
            self._copies.append((module, holder, attributes, attributes.copy()))
            self._versions.add(attributes)

    def record(self, records: Sequence[Record]) -> None:
        """Record all changes since the last call as effects of these modules, the first of which imported the rest."""
        by_name = {record.name: record for record in records}
        for module, holder, name, old, new in self._changes():
            author = by_name.get(_author(new))
            if not _is_patch(module, name, old, new, author):
                continue
            effect = Effect(partial(put, holder, name, new), partial(put, holder, name, old), (id(holder), name))
            self._journal.add(effect, records if author is None else [author])
            if callable(old):  # the new one may call it, so the script must not have put in a third one
                (author or records[0]).attributes.extend((module, holder, name, value) for value in (old, new))

    def _changes(self) -> Iterator[tuple[str, Any, str, Any, Any]]:
        for index in self._versions.changed():
            module, holder, now, copy = self._copies[index]
            if len(now) == len(copy) and all(map(is_, now.values(), copy.values())):
                continue
            for name in now.keys() | copy.keys():
                old, new = copy.get(name, MISSING), now.get(name, MISSING)
                if old is not new:
                    yield module, holder, name, old, new
            copy.clear()
            copy.update(now)


def _author(value: object) -> str:
    """Return the module with the code of a function or class; empty: it is neither."""
    if type(value) is staticmethod or type(value) is classmethod:
        return _author(value.__func__)
    if type(value) is types.FunctionType:
        return str(value.__globals__.get("__name__"))
    return str(vars(value).get("__module__")) if issubclass(type(value), type) else ""


def _is_patch(module: str, name: str, old: object, new: object, author: Record | None) -> bool:
    """Return whether a change can be undone by itself. A module's own state, such as a cache or the flag for a finished
    registration, belongs with other state that stays."""
    if not isinstance(name, str) or namespace(new):  # type: ignore[unreachable,unused-ignore]
        return False
    if is_standard(module) and author is None and (old is MISSING or is_standard(_author(new))):
        return False  # the standard library has completed itself
    if callable(old):
        return author is not None or not name.startswith("__")
    if callable(new):
        return package_of(_author(new)) not in ("", package_of(module))
    # One object in place of another, as each of Lightning's packages gives lightning_utilities its logger.
    is_swap = old is not MISSING and old is not None and type(new) not in (list, dict, set) and not is_standard(module)
    return not name.startswith("_") and (type(new) in PLAIN or is_swap)
