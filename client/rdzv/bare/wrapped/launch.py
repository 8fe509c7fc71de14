"""Run our launcher as a child of the process that wanted to start another one, which continues afterwards."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from typing import TYPE_CHECKING, Any

from . import variables

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

# -c puts the working directory on sys.path, where a file of the user could hide one of our imports.
_CODE = "import sys; sys.path[:] = filter(None, sys.path); from rdzv.run import run_wrapped; run_wrapped()"


def launch(
    settings: str, request: Mapping[str, Any], script: Sequence[object], environ: Mapping[str, str]
) -> tuple[int, int]:
    """Run the launcher until it ends, and return its pid and its exit code. `script`: with its arguments."""
    wrapper = variables.decoded(settings)
    for stream in filter(None, (sys.stdout, sys.stderr)):
        stream.flush()
    watched, held = os.pipe()  # it closes when this process dies
    text = json.dumps({**request, "python": sys.executable}, default=str)
    command = [wrapper["python"], "-c", _CODE, str(watched), text, *map(str, script)]
    received: list[int] = []
    try:
        try:
            child = subprocess.Popen(command, env={**environ, variables.SETTINGS: settings}, pass_fds=[watched])
        except OSError as error:
            raise SystemExit(f"rdzvrun: error: cannot run {command[0]} on this host: {error.strerror}") from None

        def forward(number: int, _: object) -> None:
            received.append(number)
            child.send_signal(number)

        with _handling([*wrapper["stop_signals"], *wrapper["other_signals"]], forward):
            code = child.wait()
    finally:
        os.close(watched)
        os.close(held)
    stops = [number for number in received if number in wrapper["stop_signals"]]
    if stops and not code:  # the job has succeeded, but the caller must not continue
        os.kill(os.getpid(), stops[0])
    return child.pid, code if code >= 0 else 128 - code


@contextlib.contextmanager
def _handling(numbers: Iterable[int], handler: Callable[[int, object], None]) -> Iterator[None]:
    """Handle these signals in this scope, unless they are ignored. Only the main thread can."""
    is_main = threading.current_thread() is threading.main_thread()
    free = [number for number in numbers if is_main and signal.getsignal(number) not in (signal.SIG_IGN, None)]
    before = {number: signal.signal(number, handler) for number in free}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, old)
