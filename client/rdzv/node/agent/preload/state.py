"""The state of the measures that speed up the start of workers."""

from __future__ import annotations

from msgspec import Struct, field

from rdzv.node.agent.preload.learned_imports import LearnedImports
from rdzv.node.agent.preload.taken_files import TakenFiles


class PreloadState(Struct, frozen=True, kw_only=True):
    """Whether workers get learned imports and files of the compile cache, and whether the zygote is still learning."""

    learned_imports: LearnedImports = field(default_factory=LearnedImports)
    taken_files: TakenFiles = TakenFiles()
    learns_since: float | None = None  # None: the zygote is not learning
    warms_up: bool = False  # a running round must not be broken for this node yet
