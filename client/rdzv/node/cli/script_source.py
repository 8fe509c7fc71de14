"""Read the source of the training script, without running any of it. All functions block."""

from __future__ import annotations

import hashlib
import os
import re
import sys
import tokenize
from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from rdzv.compat.swallowed import suppress
from rdzv.node.cli.options import Options
from rendezvousd.common.text_files import CHARS_MAX

MODULES_MAX = 500  # names that are looked up
_IMPORT = re.compile(
    r"(?:^|[;:])[ \t]*(?:from[ \t]+([\w.]+)[ \t]+)?import\b[ \t]*(?:\(([^()]*)|((?:[\w., \t]|\\\n)*))", re.MULTILINE
)
_COMMENT = re.compile(r"#.*")
_LOADS_CODE = re.compile(r"\b(?:importlib|runpy|pkgutil|pydoc|pickle|unittest|__import__|exec|eval)\b")
_INTERPRETER = re.compile(r"python[\d.]*|(?:ba|da|z)?sh")


def sources(options: Options) -> list[str]:
    """Return the text of the script, and then of the modules beside it that it imports, also through each other.
    Empty: it has no file here."""
    return list(project_files(options).values())


def project_files(options: Options, folders: Sequence[str] = ()) -> dict[str, str]:
    """Return the texts of `sources` by their paths. `folders`: further ones in which modules are looked up."""
    files, folders = first_files(options, folders)
    paths = list(files)
    seen: set[tuple[str, str]] = set()
    is_folder = cache(os.path.isdir)
    for path in paths:  # it grows
        for imported in _imported(files[path]):
            name, home = imported.lstrip("."), os.path.dirname(path)
            dots = len(imported) - len(name)
            for _ in range(dots - 1):
                home = os.path.dirname(home)
            places = [home] if dots else [*folders, home]
            key, packages = (home if dots else "", name), name.split(".")[:-1]
            is_possible = not packages or any(is_folder(os.path.join(place, *packages)) for place in places)
            if is_possible and key not in seen and len(seen) < MODULES_MAX:
                seen.add(key)
                found = module_file(places, name)
                paths += found.keys() - files.keys()
                files |= found
    return files


def uses_only_stdlib(options: Options) -> bool:
    """Return whether the script's source shows that it imports nothing but the standard library."""
    text = "\n".join(first_files(options, ())[0].values())
    is_standard = all(name.partition(".")[0] in sys.stdlib_module_names for name in _imported(text))
    return bool(text) and is_standard and not _LOADS_CODE.search(text)


def is_python_name(program: str) -> bool:
    return os.path.basename(program).startswith("python")


def as_script(options: Options) -> Options:
    """Return the options with the script that `--no-python` hands to a shell or to Python, if it does so."""
    words = (word for word in options.training_script_args if not word.startswith("-"))
    is_handed = options.no_python and _INTERPRETER.fullmatch(os.path.basename(options.training_script))
    if is_handed and os.path.isfile(script := next(words, "")):
        return replace(options, training_script=script)
    return options


def script_digest(options: Options) -> str:
    """Return the digest of the script's text as it is now. Empty: it has no file here."""
    return script_digests(options)[0]


def script_digests(options: Options) -> tuple[str, str]:
    """Return `script_digest`, and the same without a `#!` line, in which pip writes the path of an environment."""
    options = as_script(options)
    with suppress(OSError):  # NFS then asks its server whether another file has the script's name
        os.scandir(os.path.dirname(options.training_script) or os.curdir).close()
    files, _ = first_files(options, ())
    bodies = (text.partition("\n")[2] if text.startswith("#!") else text for text in files.values())
    return (text_digest(*files.values()), text_digest(*bodies)) if files else ("", "")


def text_digest(*texts: str) -> str:
    """Return a digest that is the same in any locale."""
    return hashlib.sha256("\0".join(texts).encode(errors="replace")).hexdigest()[:16]


def first_files(options: Options, folders: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Return the text of the script or the module by its path, and the folders in which it finds modules."""
    name = options.training_script
    if options.module:
        folders = ["", *folders]
        return module_file(folders, name) | module_file(folders, f"{name}.__main__"), folders
    return {name: text} if (text := read_source(name)) else {}, [os.path.dirname(name), *folders]


def _imported(text: str) -> list[str]:
    """Return the names that may be modules, and those of their packages. A relative one begins with its dots."""
    names = []
    for package, enclosed, plain in _IMPORT.findall(_COMMENT.sub("", text)):
        prefix = f"{package}." if package.strip(".") else package
        items = (enclosed or plain).replace("\\", " ").split(",")
        for name in (package, *(prefix + item.split()[0] for item in items if item.strip())):
            names += [name[: part.end()] for part in re.finditer(r"\w+", name)]
    return list(dict.fromkeys(names))


def module_file(folders: Sequence[str], name: str) -> dict[str, str]:
    """Return the text of a module by its path. Empty: none of the folders has it."""
    stems = (os.path.join(folder, *name.split(".")) for folder in folders)
    paths = (stem + end for stem in stems for end in (".py", "/__init__.py"))
    return next(({path: text} for path in paths if (text := read_source(path))), {})


def read_source(path: str) -> str:
    """Return the text of a file as Python decodes it. Empty: it cannot be read, or is no source."""
    with suppress(OSError, SyntaxError, ValueError, LookupError):
        if os.path.isfile(path):  # a pipe can be read only once
            with tokenize.open(path) as file:
                return file.read(CHARS_MAX)
    return ""
