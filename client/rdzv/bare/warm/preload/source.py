"""Find the imports of a script in its source, for a node that has not run it. None of the user's code runs."""

from __future__ import annotations

import ast
import importlib.util
import os
import sys
import warnings
from importlib.machinery import PathFinder

from .hooks import lineage, package_of
from .installed import is_users
from .tested import IMPORTED_IF_INSTALLED, IMPORTED_LATE, TESTED, is_listed

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from importlib.machinery import ModuleSpec

    from .lesson import Task

FILES_MAX = 2000


def add_imports(task: Task, script: str, module: str | None, args: Sequence[str]) -> None:
    """Add the imports of a script or of `-m module` to a task, with those of its modules that are not learned."""
    reader = _Reader(task)
    if module is None:
        reader.read(os.path.join(script, "__main__.py") if os.path.isdir(script) else script, "")
    else:
        reader.run_as_main(module)
    while reader.functions:  # they run after the top of all modules
        function, reader.package, reader.aliases = reader.functions.pop(0)
        reader.generic_visit(function)
    reader.add_late_imports(args)


def later_modules(task: Task) -> list[str]:
    """Return the modules that the training will import besides those in its source. Call it after the task's steps."""
    if not task["reads_source"]:
        return []
    optional = [name for user, names in IMPORTED_IF_INSTALLED.items() if user in sys.modules for name in names]
    return [name for name in optional if is_listed(name, ())] + _hook_modules(task["hooks"])


def _hook_modules(hooks: Sequence[str]) -> list[str]:
    """Return the modules that these hooks will import, without those of hooks into modules that are not imported."""
    found = []
    for hook in hooks:
        place, _, target = hook.partition("=")
        hooked, is_in_module, _ = place.partition(":")
        module, is_function, _ = target.partition(":")
        if is_function and (not is_in_module or hooked in sys.modules):
            found.append(module)
    return found


class _Reader(ast.NodeVisitor):
    def __init__(self, task: Task) -> None:
        self._task = task
        self._main: set[str] = set()  # the import of these packages may run the training
        self._listed = {*task["vouched"], *task["trusted"]}
        self._files: set[str] = set()
        self._steps: set[tuple[str, ...]] = set()
        self.package = ""  # of the file that is being read
        self.aliases: dict[str, str] = {}  # a name in this file → its module
        self.functions: list[tuple[ast.AST, str, dict[str, str]]] = []
        task["surroundings"].append({"env": {}})

    def read(self, path: str, package: str) -> None:
        if path in self._files or len(self._files) >= FILES_MAX:
            return
        self._files.add(path)
        outer, self.package, self.aliases = (self.package, self.aliases), package, {}
        try:
            with open(path, "rb") as file, warnings.catch_warnings():
                warnings.simplefilter("ignore")
                self.visit(ast.parse(file.read()))
        except (OSError, SyntaxError, ValueError, RecursionError):
            return  # a worker reports it
        finally:
            self.package, self.aliases = outer

    def follow(self, module: str) -> None:
        """Read a module and its packages, as far as they exist."""
        for name, spec in _specs(module):
            if spec.origin is not None and spec.origin.endswith(".py"):
                self.read(spec.origin, name if spec.submodule_search_locations else name.rpartition(".")[0])

    def run_as_main(self, module: str) -> None:
        """Read what `-m module` runs."""
        self._main |= {package_of(module)} - TESTED
        self.follow(f"{module}.__main__")

    def add_late_imports(self, args: Sequence[str]) -> None:
        """Add those of the packages that the script imports, or that an option names, as `--deepspeed` does."""
        imported = {package_of(step[0]) for step in self._steps}
        for module in IMPORTED_LATE:
            package = package_of(module)
            if is_listed(package, ()) and (package in imported or any(it.startswith(f"--{package}") for it in args)):
                for name, _ in _specs(module):  # another version may have only some of its packages
                    self._add(name)

    def _add(self, module: str, names: Sequence[str] = ()) -> None:
        if not module or "__main__" in (*module.split("."), *names) or (module, *names) in self._steps:
            return
        self._steps.add((module, *names))
        if package_of(module) in self._main or not is_listed(module, self._listed) or is_users(package_of(module)):
            for name in (module, *(f"{module}.{name}" for name in names)):
                self.follow(name)
        else:
            self._task["steps"].append((module, len(self._task["surroundings"]) - 1, list(names), ""))

    def _set(self, name: ast.expr | None, value: ast.expr, *, is_default: bool = False) -> None:
        if not isinstance(name, ast.Constant) or not isinstance(name.value, str):
            return
        last = self._task["surroundings"][-1]
        if is_default and (name.value in os.environ or name.value in last["env"]):
            return
        if isinstance(value, ast.Constant) and isinstance(value.value, str):
            self._task["surroundings"].append({**last, "env": {**last["env"], name.value: value.value}})
        else:
            self._task["varies"].setdefault("", []).append(name.value)

    def visit(self, node: ast.AST) -> None:
        match node:
            case ast.Import(names=names):
                for alias in names:
                    self._add(alias.name)
                    self.aliases[alias.asname or package_of(alias.name)] = (
                        alias.name if alias.asname else package_of(alias.name)
                    )
            case ast.ImportFrom(module=module, names=names, level=level):
                base = self.package.rsplit(".", level - 1)[0] if level else ""
                self._add(f"{base}.{module or ''}".strip("."), [it.name for it in names if it.name != "*"])
            case ast.Attribute(value=ast.Name(id=name), attr=attribute) if name in self.aliases:
                self._add(self.aliases[name], [attribute])  # such as transformers.Trainer, which is imported lazily
            case ast.Call(
                func=ast.Attribute(attr="run_module") | ast.Name(id="run_module"),
                args=[ast.Constant(value=str(module)), *_],
            ):  # of runpy, in a starter
                self.run_as_main(module)
                self.generic_visit(node)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self.functions.append((node, self.package, self.aliases))
            case ast.If(test=ast.Name(id="TYPE_CHECKING") | ast.Attribute(attr="TYPE_CHECKING")):
                self.generic_visit(ast.Module(node.orelse, []))
            case _:
                self._read_setting(node)
                self.generic_visit(node)

    def _read_setting(self, node: ast.AST) -> None:
        match node:
            case ast.Assign(targets=[ast.Subscript(value=holder, slice=name)]) if _is_environ(holder):
                self._set(name, node.value)
            case ast.Call(func=ast.Attribute(value=holder, attr="setdefault"), args=[name, it]) if _is_environ(holder):
                self._set(name, it, is_default=True)
            case ast.Call(func=ast.Attribute(value=holder, attr="update")) if _is_environ(holder):
                for given in (it for it in node.args if isinstance(it, ast.Dict)):
                    for key, value in zip(given.keys, given.values, strict=True):
                        self._set(key, value)
                for keyword in node.keywords:
                    self._set(ast.Constant(keyword.arg), keyword.value)
            case ast.Call(func=ast.Attribute(attr="basicConfig")):
                self._task["surroundings"].append({**self._task["surroundings"][-1], "has_log_handlers": True})
            case _:
                pass


def _is_environ(node: ast.expr) -> bool:
    return getattr(node, "attr", getattr(node, "id", "")) == "environ"


def _specs(module: str) -> Iterator[tuple[str, ModuleSpec]]:
    """Yield the packages of a module and then the module, as far as they exist. Nothing is imported."""
    folders: Sequence[str] | None = None
    for name in lineage(module):
        if (spec := PathFinder.find_spec(name.rpartition(".")[2], folders) or _editable(name)) is None:
            return
        folders = list(spec.submodule_search_locations or ())
        yield name, spec


def _editable(name: str) -> ModuleSpec | None:
    """Return where the finder of an editable install has this package."""
    return importlib.util.find_spec(name) if "." not in name else None
