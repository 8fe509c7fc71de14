"""Find the environment variables that a script sets, without running it.

Some variables have no effect on modules that are imported already (late_settings.py). If the source of the script, or
of a module beside it, sets such a variable, its workers must not be forked. Names that only exist at run time are not
found.
"""

from __future__ import annotations

import os
import re
from importlib.machinery import PathFinder

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from ..script import ScriptCommand

FILES_MAX = 200  # modules beside the script; each takes a tenth of a millisecond

_IMPORT = re.compile(r"^[ \t]*(?:from[ \t]+(\.*)([\w.]*)[ \t]+import|import)[ \t]+(.+)", re.MULTILINE)
# environ["NAME"] = "value", {"NAME": "value"}, update(NAME="value"), setdefault("NAME", "value"). The value may be any
# expression.
_SETS = re.compile(
    r"""["'(,]\s*([A-Z][A-Z0-9_]+)(["']\s*\]\s*=(?!=)|["']\s*[:,]|\s*=(?!=))\s*(?:["']([^"'\n]*)["'])?"""
)
_SETTERS = ("setdefault(", "putenv(")  # other calls with a name and a value only read the variable


def variables_set_by(command: ScriptCommand, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the script seems to set, with their values; empty: unknown. Those that already have the
    same or an unknown value in `environ` are left out."""
    found: dict[str, str] = {}
    for text in sources(command):
        for match in _SETS.finditer(text):
            start, (name, sign, value) = match.start(), match.groups("")
            line = text[text.rfind("\n", 0, start) + 1 : start]
            if line.lstrip().startswith("#") or (sign.endswith(",") and not text.endswith(_SETTERS, 0, start)):
                continue
            if name not in environ or value not in ("", environ[name]):
                found[name] = value or found.get(name, "")
    return found


def sources(command: ScriptCommand) -> Iterator[str]:
    """Yield the text of the script, and of the modules beside it that it imports."""
    folder = command.path0 or os.getcwd()
    if command.module is not None:
        files = [*_files(command.module, [folder]), *_files(f"{command.module}.__main__", [folder])]
    else:
        files = [os.path.join(command.file, "__main__.py") if command.holds_main else command.file]
    seen: set[str] = set()
    while files and len(seen) < FILES_MAX:
        path = files.pop()
        if path in seen:
            continue
        seen.add(path)
        try:
            with open(path, encoding="utf-8", errors="replace") as file:
                text = file.read()
        except OSError:
            continue
        yield text
        for dots, package, names in _IMPORT.findall(text):
            place = folder if not dots else os.path.join(os.path.dirname(path), *[os.pardir] * (len(dots) - 1))
            for name in re.findall(r"[\w.]+", names):
                files += _files(f"{package}.{name}".strip(".") if package or dots else name, [place])


def _files(module: str, path: Sequence[str] | None) -> Iterator[str]:
    """Yield the source files of a module and its packages, as far as they exist."""
    for name in module.split("."):
        found = PathFinder.find_spec(name, path)
        if found is None:
            return
        if found.has_location and found.origin is not None and found.origin.endswith(".py"):
            yield found.origin
        path = found.submodule_search_locations
        if path is None:
            return
