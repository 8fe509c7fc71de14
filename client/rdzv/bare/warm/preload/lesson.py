"""Decide what the next zygote imports, from what the workers of this node have imported. Pure."""

from __future__ import annotations

from .hooks import is_standard, lineage, package_of
from .tested import UNTESTED

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from typing import TypeAlias, TypedDict

    from .import_log import Imported
    from .surroundings import Surroundings

    # A module, the index of its surroundings, names to take from it, and the module that has imported it.
    Step: TypeAlias = tuple[str, int, list[str], str]

    class Task(TypedDict):
        steps: list[Step]
        surroundings: list[Surroundings]
        reads_source: bool  # the steps are those of the script's source
        hooks: list[str]  # of the workers, whose modules the source does not show; see bare/hooks.py
        named: list[str]  # modules that the user has named; they come after the steps
        trusted: list[str]  # the user has named these too, but they are only imported as steps
        vouched: list[str]  # packages that the user has added to the tested ones
        is_slow: bool
        varies: dict[str, list[str]]  # module → variables that have no single value at its import; "": all modules
        left_out: dict[str, list[str]]  # module → the module that is the cause, and what that one does


def named_task(named: Sequence[str], *, is_slow: bool) -> Task:
    """Return a task in which nothing is learned."""
    return {
        "steps": [],
        "surroundings": [],
        "reads_source": False,
        "hooks": [],
        "named": list(named),
        "trusted": [],
        "vouched": [],
        "is_slow": is_slow,
        "varies": {},
        "left_out": {},
    }


class Lesson:
    """`varies`: the variables that the launcher sets for each worker and round. `vouched`: as in Task. `worth_s`: the
    time of the imports that are worth a second lesson."""

    def __init__(self, varies: Iterable[str], vouched: Iterable[str], worth_s: float) -> None:
        self._worth_s = worth_s
        self._needed_s = 0.0  # for the next lesson
        self.news_s = 0.0  # the time in a worker of the imports that the zygote in use has not tried
        self._vouched = list(vouched)
        self._importers: dict[str, str] = {}
        self._names: dict[str, Surroundings] = {}
        self._seconds: dict[str, float] = {}
        self._varies: dict[str, set[str]] = {"": set(varies)}
        self._tried: set[str] = set()  # by the zygote in use
        self._was_outdated: set[str] = set()
        self.left_out: dict[str, list[str]] = {}
        self._untested: set[str] = set()  # the zygote in use has skipped them

    @property
    def has_news(self) -> bool:
        """Whether another lesson is worth its cost. Each takes a second or two and leaves some memory in the zygote.
        So each must save twice as much as the one before had to, which limits their number."""
        return len(self._tried) < len(self._names) and self.news_s >= self._needed_s

    def _sum_news(self) -> None:
        self.news_s = sum(took_s for name, took_s in self._seconds.items() if name not in self._tried)

    def has_all(self, names: Iterable[str]) -> bool:
        return all(name in self._tried and name not in self.left_out for name in names)

    def add(self, imported: Imported) -> None:
        """Add the finished imports of a worker. One that never ends may be running the training."""
        unusable = (imported.names.keys() - imported.seconds.keys()) | imported.failed
        differences: dict[tuple[int, int], set[str]] = {}
        for name, surroundings in imported.names.items():
            if name.endswith("__main__") or not unusable.isdisjoint(lineage(name)):
                continue
            self._seconds[name] = imported.seconds[name]
            self._importers.setdefault(name, imported.importers[name])
            first = self._names.setdefault(name, surroundings)
            if (pair := (id(first), id(surroundings))) not in differences:
                changed = first.get("env", {}).items() ^ surroundings.get("env", {}).items()
                differences[pair] = {variable for variable, _ in changed} - self._varies[""]
            if differences[pair]:
                self._varies.setdefault(name, set()).update(differences[pair])
        self._sum_news()

    def correct(self, reasons: Mapping[str, str], workers: Iterable[Imported]) -> None:
        """Begin again, because workers could not use these modules. The first time, the script may have been edited.
        The second time, they are left out."""
        self.left_out.update({name: [name, reasons[name]] for name in reasons.keys() & self._was_outdated})
        self._was_outdated.update(reasons)
        for imported in workers:
            self._names.update({name: it for name, it in imported.names.items() if name in self._names})
        self.begin_again()

    def begin_again(self) -> None:
        """The next zygote has none of the modules."""
        self._tried.clear()
        self._needed_s = 0.0
        self._sum_news()

    def task(self, named: Sequence[str], trusted: Sequence[str], *, reads_source: bool) -> Task:
        """Return the modules that the zygote in use has not tried."""
        new = {name: it for name, it in self._names.items() if name not in self._tried}
        surroundings = {id(it): it for it in self._names.values()}
        index = {key: number for number, key in enumerate(surroundings)}
        task = named_task(named, is_slow=not new and not reads_source)
        task["steps"] = [(name, index[id(it)], [], self._importers[name]) for name, it in new.items()]
        task["surroundings"] = list(surroundings.values())
        task["reads_source"], task["trusted"], task["vouched"] = reads_source, list(trusted), self._vouched
        task["varies"] = {name: sorted(variables) for name, variables in self._varies.items()}
        task["left_out"] = dict(self.left_out)
        return task

    def done(self, task: Task, untested: Iterable[str]) -> None:
        self._tried.update(name for name, *_ in task["steps"])
        self._untested = set(untested)
        if task["steps"]:
            self._needed_s = max(self._worth_s, 2 * self._needed_s)
        self._sum_news()

    def not_preloaded(self) -> list[tuple[str, str, float, bool]]:
        """Return each package that workers import themselves, the reason, the seconds, and whether it is only untested.
        The slowest comes first."""
        reasons: dict[str, str] = {}
        for name, (cause, does) in self.left_out.items():
            if name == cause:
                reasons[package_of(name)] = f"it {does}" if "." not in name else f"{name} {does}"
            else:
                reasons.setdefault(package_of(name), f"it imports {cause}, which {does}")
        refused = set(reasons)
        for name in self._untested:  # a refusal comes first, because no option overrides it
            reasons.setdefault(package_of(name), f"it {UNTESTED}")
        seconds = dict.fromkeys(reasons, 0.0)
        for name, took_s in self._seconds.items():
            if name in self._untested or any(part in self.left_out for part in lineage(name)):
                seconds[package_of(name)] += took_s
        shown = (name for name in reasons if seconds[name] or not is_standard(name))
        found = [(name, reasons[name], seconds[name], name not in refused) for name in shown]
        return sorted(found, key=lambda it: (-it[2], it[0]))
