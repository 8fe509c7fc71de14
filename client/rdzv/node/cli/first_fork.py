"""Decide from the source of a script whether its first round may be forked. Nothing of it runs. All functions block."""

from __future__ import annotations

import ast
import enum
import os
import sys
import warnings

from rdzv.bare.warm.preload.tested import TESTED
from rdzv.compat.swallowed import log_swallowed
from rdzv.node.cli.options import Options
from rdzv.node.cli.script_source import first_files, module_file, uses_only_stdlib

FILES_MAX = 30  # of the project; each takes some milliseconds of the start
# With these names, code can change the environment or the search path, or run code that the source does not show.
_RISKY = frozenset(
    {"environ", "environb", "putenv", "unsetenv", "addsitedir", "meta_path", "exec", "eval", "__import__"}
    | {"import_module", "run_path", "run_module", "exec_module", "load_module"}
)
_READS = frozenset(("get", "copy", "items", "keys", "values"))  # methods of os.environ


class SafeImports(enum.Enum):
    """Which modules a worker can get in advance, without the risk that a setting of its script comes too late."""

    NONE = enum.auto()
    TORCH = enum.auto()
    ALL = enum.auto()


def safe_imports(options: Options) -> SafeImports:
    """Return what the workers of a job's first round may get in advance.

    Rule "First fork": The first round is forked only if the source shows that nothing can change a variable or the
    search path before `import torch`, apart from constants, which the zygote checks. A user who names the zygote or a
    module for it vouches for the script.
    Why: A fork that gets a setting too late must start again, and the lines before it would run twice.
    Checked in tests/node/unit/cli/test_first_fork.py.
    """
    if options.start_method != "zygote" or options.vouches_for_forks or uses_only_stdlib(options):
        return SafeImports.ALL
    files, folders = first_files(options, ())
    reader = _Reader(folders)
    try:
        if options.module:
            reader.follow(folders, options.training_script)
        is_safe = bool(files) and all(reader.is_safe(path, text, is_certain=True) for path, text in files.items())
    except (SyntaxError, ValueError, RecursionError):
        log_swallowed()
        is_safe = False
    return (
        SafeImports.ALL if is_safe and reader.is_clean else SafeImports.TORCH if reader.has_torch else SafeImports.NONE
    )


class _Reader:
    """Reads statements in the order in which they run, up to the first risky one. A function counts where it is
    defined."""

    def __init__(self, folders: list[str]) -> None:
        self._folders = folders
        self._seen: set[str] = set()
        self.is_clean = True  # no statement so far is risky
        self.has_torch = False  # it was certainly imported while that was so

    def is_safe(self, path: str, text: str, *, is_certain: bool) -> bool:
        """Read one file, and return `is_clean`. `is_certain`: it runs in any case."""
        if path in self._seen or not self.is_clean:
            return self.is_clean
        self._seen.add(path)
        self.is_clean = len(self._seen) <= FILES_MAX
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            statements = ast.parse(text).body
        for statement in statements:
            if not self.is_clean:
                break
            self._read(statement, os.path.dirname(path), is_certain=is_certain)
        return self.is_clean

    def follow(self, folders: list[str], module: str, *, is_certain: bool = True) -> bool:
        """Read a module of the project and its packages. Return whether the project has any of them."""
        parts = module.split(".")
        found = [module_file(folders, ".".join(parts[: count + 1])) for count in range(len(parts))]
        for path, text in (item for files in found for item in files.items()):
            self.is_safe(path, text, is_certain=is_certain)
        return any(found)

    def _read(self, node: ast.AST, home: str, *, is_certain: bool) -> None:  # noqa: C901  one case for each kind
        match node:
            case ast.Import(names=names):
                for alias in names:
                    self._import(alias.name, is_certain=is_certain)
            case ast.ImportFrom(module=module, names=names, level=level):
                self.is_clean &= not any(it.name in _RISKY or (module, it.name) == ("sys", "path") for it in names)
                folders = [os.path.join(home, *[os.pardir] * (level - 1))] if level else self._folders
                if not level:
                    self._import(module or "", is_certain=is_certain)
                for alias in names:
                    self.follow(folders, f"{module or ''}.{alias.name}".lstrip("."), is_certain=is_certain)
            case (
                ast.Assign(
                    targets=[ast.Subscript(value=ast.Attribute(attr="environ"), slice=ast.Constant())],
                    value=ast.Constant(),
                )
                | ast.Call(
                    func=ast.Attribute(value=ast.Attribute(attr="environ"), attr="setdefault"),
                    args=[ast.Constant(), ast.Constant()],
                )
            ):
                self.is_clean &= not self.has_torch  # the zygote checks them only against its first modules
            case ast.Subscript(value=ast.Attribute(attr="environ"), ctx=ast.Load(), slice=name):
                self._read(name, home, is_certain=False)
            case ast.Attribute(value=ast.Attribute(attr="environ"), attr=method) if method in _READS:
                pass
            case ast.Compare(left=name, comparators=[ast.Attribute(attr="environ")]):
                self._read(name, home, is_certain=False)
            case ast.Attribute(attr="path", value=ast.Name(id="sys" | "_sys")):
                self.is_clean = False
            case ast.Name(id=name) | ast.Attribute(attr=name) if name in _RISKY and not _is_eval_method(node):
                self.is_clean = False
            case _:
                for child in ast.iter_child_nodes(node):
                    self._read(child, home, is_certain=False)

    def _import(self, module: str, *, is_certain: bool) -> None:
        package = module.partition(".")[0]
        if self.follow(self._folders, module, is_certain=is_certain):
            return
        self.is_clean &= package in sys.stdlib_module_names or package in TESTED
        self.has_torch |= package == "torch" and is_certain and self.is_clean


def _is_eval_method(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "eval"  # as of a model
