"""Let a repeated step remove or create a file that its first pass has removed or created already.

NAME.done-RANK lists those changes. They come after the saved step, so no snapshot can have them.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack

from rdzv.compat import frames
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Put
from rdzv.rescue.storage.places.folder import Folder, of_this_round
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.process import file_calls
from rdzv.rescue.worker.process.file_calls import Effect, FileCall
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import exchange, policy

CHANGES_MAX = 256
GONE = "a repeated step removes a file that its first pass has removed, which counts as no error"


def key_of(path: str) -> str:
    """Return a name for a path that stays the same if its run is moved."""
    return hashlib.sha256(os.fsencode(os.path.relpath(path or "."))).hexdigest()[:12]


class RepeatedFiles:
    """Follows the training thread of one rank."""

    def __init__(
        self,
        folder: Folder,
        moment: Callable[[], int],
        first_path: Callable[[str], str],
        stack: ExitStack,
        *,
        resumes: bool,
    ) -> None:
        """`moment` returns a number that is the same when a part of the training is repeated. `first_path` returns the
        path that a file has had in the output folder of the saved step."""
        self._stem = os.fsencode(folder.stem)
        self._ending = f".done-{exchange.rank()}"
        self._moment = moment
        self._first_path = first_path
        self._done: list[str] = folder.read(self._ending).get("changes", []) if resumes else []
        self._earlier = set(self._done)
        self._polled: deque[str] = deque(maxlen=CHANGES_MAX)  # the changes whose error the script has got
        file_calls.follow(TorchHooks(stack), Effect.REMOVES | Effect.REMOVES_EMPTY | Effect.CREATES, self._change)

    def _change(self, call: FileCall) -> None:
        """Stand for a function that removes or creates a file.

        Rule "Done once": A change of a file that has succeeded in a step also succeeds when that step is repeated.
        Why: A script's list of its checkpoints goes back with the saved step, and the disk does not. Its rotation would
        fail in each resumed round. Any other error stays. So does that of a file for which the script has polled by
        removing it, or such a trigger would return in each round.
        Checked in tests/rescue/unit/worker/test_script_files.py.
        """
        if not _is_of_script():
            call.run()
            return
        creates = Effect.CREATES in call.effect
        repeated_error = FileExistsError if creates else FileNotFoundError
        sign = "+" if creates else "-"
        kind = sign + key_of(call.path)
        change = f"{self._moment()}{kind}"
        repeats = self._earlier & {change, f"{self._moment()}{sign}{key_of(self._first_path(call.path))}"}
        self._earlier -= repeats
        will_succeed = os.path.lexists(call.path) != creates
        if (repeats or will_succeed) and kind not in self._polled and change not in repeats:
            self._record(change)
        try:
            call.run()
        except repeated_error:
            if not repeats:
                if kind not in self._polled:
                    self._polled.append(kind)
                raise
            log_swallowed()
            if not creates:
                launcher_link.say_once(GONE)

    def _record(self, change: str) -> None:
        self._done = [*self._done[1 - CHANGES_MAX :], change]
        content = json.dumps(of_this_round({"changes": self._done})).encode()
        posting.post(Put(self._stem, self._ending, content, makes_folder=True))


def _is_of_script() -> bool:
    """Return False for a call by a library, which looks at the disk first, or uses the error as a lock."""
    ours = (__name__, file_calls.__name__, TorchHooks.__module__)
    for frame in frames.stack():
        module = str(frames.module_of(frame))
        if module not in ours and module.partition(".")[0] not in ("os", "pathlib"):
            return not policy.is_library(module)
    return False
