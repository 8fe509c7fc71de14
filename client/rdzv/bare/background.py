"""Tell what a script has left in the background from the copies of its own process."""

from __future__ import annotations

from . import proc_tree

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Collection

_WITHOUT_EXEC = 0x40  # PF_FORKNOEXEC


def lives_on(pid: int, commands: Collection[bytes]) -> bool:
    """Return whether an orphan goes on after a success, with all processes below it. `commands`: of the workers whose
    forks end, each as the end of /proc/PID/cmdline.

    Rule "Background": After a success, what the script has left in the background lives on. A fork of a worker that
    has started no other program ends.
    Why: A script's last line may start an upload. A fork, such as a loader's process, would only keep the GPU's memory.
    Checked in tests/node/e2e/test_background.py.
    """
    family = (it for it in (pid, *proc_tree.descendants(pid)) if not proc_tree.is_dead(it))
    return any(not _is_fork(it, commands) for it in family)


def _is_fork(pid: int, commands: Collection[bytes]) -> bool:
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            command = file.read()
        return bool(int(proc_tree.stat(pid)[6]) & _WITHOUT_EXEC) and command.rstrip(b"\0").endswith(tuple(commands))
    except (OSError, IndexError):  # it has just ended
        return True
