"""Read from the source of the script whether it chooses its GPUs or ports itself.

The source does not show whether a line runs. So the result may widen or weaken a check, but never stops a job.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

from rdzv.bare.script import ScriptCommand
from rdzv.bare.warm.script_variables import sources, variables_set_by
from rdzv.compat.swallowed import suppress
from rdzv.node.cli.options import Options

VISIBLE = "CUDA_VISIBLE_DEVICES"
PROGRAM_BYTES = 256 << 10  # of a shell script

_SHELL_SETS = re.compile(r"""^[^#\n]*?\b(CUDA_VISIBLE_DEVICES|NCCL_IB_\w+)=["']?([^\s"';]*)""", re.MULTILINE)
# The index of a device, if it is a number other than 0, a sum, or an item of a list.
_NAMES_A_GPU = re.compile(
    r"""^[^#\n]*(?:["']cuda:\{?|["']cuda["'],|set_device(?:_index)?\(|\.cuda\()\s*"""
    r"""(?:[1-9]|(?:[\w. ]|\([^()\n]*\))*\+|[\w.]+(?<!environ)\[)""",
    re.MULTILINE,
)
_PYTHON_FILE = re.compile(r"(?<![\w./-])[\w./-]+\.py\b")
_GPU_LIST = re.compile(r"(?:\d+|GPU-[0-9a-f-]+)(?:, ?(?:\d+|GPU-[0-9a-f-]+))*")


@dataclass(frozen=True, slots=True)
class ScriptChoice:
    variables: dict[str, str] = field(default_factory=dict)  # that it seems to set; an empty value is unknown
    names_a_gpu: bool = False  # other than by its local rank, as in "cuda:2"

    def gpus(self, visible: str | None) -> tuple[str | None, bool]:
        """Return the GPUs that the workers probably see (None: all), and whether each local rank is known to use the
        one at its position. `visible`: the launcher's CUDA_VISIBLE_DEVICES."""
        chosen = self.variables.get(VISIBLE)
        if chosen is None or (chosen and chosen == visible):
            return visible, not self.names_a_gpu
        return (chosen if _GPU_LIST.fullmatch(chosen) else visible), False


def script_choice(options: Options) -> ScriptChoice:
    """Return what the script of a launcher chooses. Blocks."""
    variables, scripts = dict[str, str](), [[*(["-m"] if options.module else []), options.training_script]]
    if options.no_python:
        texts = list(_shell_texts(options))
        variables = {name: "" if "$" in value else value for it in texts for name, value in _SHELL_SETS.findall(it)}
        paths = dict.fromkeys(path for it in texts for path in _PYTHON_FILE.findall(it))
        scripts = [[path] for path in paths if os.path.isfile(path)]
    names_a_gpu = False
    with suppress(OSError):  # the working directory was removed
        for command in (ScriptCommand([sys.executable, *it]) for it in scripts):
            variables |= variables_set_by(command, {})
            names_a_gpu |= any(map(_NAMES_A_GPU.search, sources(command)))
    return ScriptChoice(variables, names_a_gpu)


def _shell_texts(options: Options) -> Iterator[str]:
    """Yield the words of the command, and the text of the files that its first two words name."""
    words = (shutil.which(options.training_script) or options.training_script, *options.training_script_args)
    yield from words
    for path in filter(os.path.isfile, words[:2]):
        with suppress(OSError), open(path, errors="replace") as file:
            yield file.read(PROGRAM_BYTES)
