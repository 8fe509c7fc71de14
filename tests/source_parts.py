"""The parts of the source. docs/design.md gives their sizes, and `make test-core` deletes the optional ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from tests.paths import ROOT

CLIENT = "client/rdzv/"
# The callbacks for trainers work without `--rescue`. All other files in integrations/ are its adapters.
CALLBACKS = (
    *("__init__.py", "global_batch.py", "peers.py", "phases.py", "private_names.py", "world_size.py"),
    *(f"lightning/{name}.py" for name in ("__init__", "batch", "loader", "loop", "private")),
    *(f"transformers/{name}.py" for name in ("__init__", "batch", "private")),
)
# Paths in client/rdzv. The longest one that begins a file's path decides.
OPTIONAL = {
    "rescue": (
        *("rescue/", "observer/", "storage/", "saved/", "mover/", "integrations/", "rescuing.py"),
        *("node/launcher/rescue/", "operator/rescues.py"),
    ),
    "in-process recovery": ("inprocess/", "joining.py"),
    "training state": ("state/", "declared.py", "layer_attributes.py"),
    "self-test": ("node/launcher/self_test/",),
}
CORE = {
    "launcher": ("node/", "bare/", "net/", "run.py"),
    "rdzvctl": ("operator/", "ctl.py"),
    "other ways to launch": ("torch_agent/", "torchrun.py", "torchx.py"),
    "API for scripts": ("", *(f"integrations/{name}" for name in CALLBACKS)),
}
_PART_OF_PREFIX = {CLIENT + path: part for part, paths in (CORE | OPTIONAL).items() for path in paths}
_PART_OF_PREFIX["rendezvousd/"] = "daemon"


def part_of(path: str) -> str:
    """Return the part of a file, by its path from the root. Empty: the file is no source."""
    prefixes = [prefix for prefix in _PART_OF_PREFIX if path.startswith(prefix)]
    return _PART_OF_PREFIX[max(prefixes, key=len)] if prefixes else ""


def modules() -> Iterator[str]:
    """Yield the paths of the source's Python files, without the generated ones."""
    for folder in ("rendezvousd", CLIENT):
        for path in sorted((ROOT / folder).rglob("*.py")):
            if "_pb2" not in path.name:
                yield str(path.relative_to(ROOT))


def lines_of(path: str) -> int:
    return (ROOT / path).read_text().count("\n")


def sizes() -> Counter[str]:
    """Return the lines of each part."""
    lines: Counter[str] = Counter()
    for path in modules():
        lines[part_of(path)] += lines_of(path)
    return lines
