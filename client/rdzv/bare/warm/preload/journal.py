"""What the import of each module has imported, read and done. Pure."""

from __future__ import annotations

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable
    from typing import Any

# Packages that a process can have only once, and packages whose objects torch uses.
ONLY_ONCE = frozenset(("torch", "functorch", "torchgen", "numpy", "sympy", "mpmath"))


class Effect:
    """Something that an import has done outside its module. A worker repeats it when its script imports the module.

    With `undo` it is a change that later imports in the zygote must see too, such as a warning filter. Without, it was
    held back, such as a printed line. `attribute`: the id of the module or class that it changes, and the name.
    """

    __slots__ = ("attribute", "is_due", "redo", "undo")

    def __init__(
        self,
        redo: Callable[[], object],
        undo: Callable[[], object] | None = None,
        attribute: tuple[int, str] | None = None,
    ) -> None:
        self.redo, self.undo, self.attribute = redo, undo, attribute
        self.is_due = True


class Record:
    """The import of one module. It may have failed."""

    __slots__ = ("attributes", "conditions", "entries", "is_learned", "name")

    def __init__(self, name: str, *, is_learned: bool) -> None:
        self.name = name
        self.is_learned = is_learned
        self.entries: dict[str | Effect, None] = {}  # the modules that it has imported and its effects, in their order
        # What it has read, for people → whether a new import would read the same.
        self.conditions: dict[str, Callable[[], bool]] = {}
        self.attributes: list[tuple[str, Any, str, Any]] = []  # that it has read: module name, holder, name, value


class Journal:
    """The records of all modules outside the standard library."""

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.changes: list[Effect] = []  # all effects with `undo`, in their order

    def add(self, effect: Effect, records: Iterable[Record]) -> None:
        """Add an effect that is repeated with the first of these modules."""
        for record in records:
            record.entries[effect] = None
        if effect.undo is not None:
            self.changes.append(effect)

    def walk(self, name: str, hidden: Container[str]) -> tuple[list[str], list[Effect], set[str]]:
        """Return what a real import of this module would do: the modules that it loads and their effects, both in the
        order in which they end, and the other modules that it uses. `hidden`: the modules that are not loaded."""
        loaded: list[str] = []
        effects: list[Effect] = []
        begun: set[str] = set()
        stack: list[tuple[str, Any]] = [("", iter((name,)))]
        while stack:
            entry = next(stack[-1][1], None)
            if entry is None:
                loaded.append(stack.pop()[0])
            elif isinstance(entry, Effect):
                effects.append(entry)
            elif entry not in begun:
                parent = entry.rpartition(".")[0]
                if parent and parent not in begun:
                    stack.append(("", iter((parent, entry))))
                    continue
                begun.add(entry)
                if entry in hidden:
                    stack.append((entry, iter(self.records[entry].entries)))
        return list(filter(None, loaded)), effects, begun.difference(loaded)

    def dependents(self, names: Iterable[str], may_go: Callable[[str], bool]) -> dict[str, str]:
        """Return these modules and all that need them, each with the one of `names` that it needs. The search does not
        pass modules for which `may_go` is false."""
        users: dict[object, list[str]] = {}
        for name, record in self.records.items():
            if may_go(name):
                for entry in (name.rpartition(".")[0], *record.entries):
                    users.setdefault(entry, []).append(name)
        found = {name: name for name in names}
        queue = list(found)
        for name in queue:
            for user in users.get(name, ()):
                if user not in found:
                    found[user] = found[name]
                    queue.append(user)
        return found
