"""Find the paths that two loops have shared, in the NAME.later of release 0.10.

That record is of a finished training. `began_ns` is when the next one has begun. `passed` has the files that the script
has moved or copied between the two, and `read` has a digest of the path of each one that it has loaded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.process import file_calls
from rdzv.rescue.worker.process.file_calls import Effect, FileCall
from rdzv.rescue.worker.process.repeated_files import key_of
from rdzv.rescue.worker.process.written_files import stamp_of
from rdzv.rescue.worker.torch_hooks import TorchHooks

until_next = ExitStack()  # the next training closes it


def shared_path(record: Mapping[str, Any]) -> str:
    """Return a file that the script has passed on, and that is no longer that of this training. Empty: none."""
    return next((path for path in record.get("passed", {}).values() if _is_later(path, record)), "")


def guard_loads(record: Mapping[str, Any], require: Callable[[Facts], None]) -> None:
    """Step aside before the script uses a file of `read` that a later training has written."""
    unused = set(record.get("read", ()))

    def check(call: FileCall) -> Any:
        if (key := key_of(call.path)) in unused:
            unused.remove(key)
            require(Facts(changed_later=call.path if _is_later(call.path, record) else "", has_ended=True))
        return call.run()

    if unused:
        file_calls.follow(TorchHooks(until_next), Effect.LOADS | Effect.SAVES | Effect.MOVES | Effect.COPIES, check)


def _is_later(path: str, record: Mapping[str, Any]) -> bool:
    stamp = stamp_of(path)
    return stamp is None or bool(stamp[0] >= record["began_ns"])
