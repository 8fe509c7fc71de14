"""Remove the trees of jobs that ended long ago. A folder has no leases, so later jobs do it."""

from __future__ import annotations

import contextlib
import os
import random
import secrets
import shutil
import time

from rendezvousd.backends.baton import ENDED, REMOVED, newest
from rendezvousd.common import folder_tree

KEPT_S = 3600.0  # far more than an outcome is kept, because the file server has its own clock
LOOKS_MAX = 64  # each job adds one tree, so this keeps up


def sweep(folder: str) -> None:
    """Remove some trees of this user whose jobs ended more than KEPT_S ago. Blocks. Raises OSError."""
    names = [name for name in os.listdir(folder) if not name.startswith(folder_tree.PRIVATE)]
    for name in random.sample(names, min(len(names), LOOKS_MAX)):
        with contextlib.suppress(OSError):  # it is no tree of this user, or another process was faster
            _remove_if_old(folder, os.path.join(folder, name))


def _remove_if_old(folder: str, tree: str) -> None:
    folder_tree.identity(tree)
    head = os.path.join(tree, "head")
    baton = newest(os.listdir(head))
    if baton is None or baton.mark != ENDED or time.time() < os.stat(head).st_mtime + KEPT_S:
        return
    folder_tree.check_owner(tree)
    # After this move no daemon can lead in the tree, and no other process removes it.
    os.rename(os.path.join(head, str(baton)), os.path.join(head, str(baton.next(baton.state, REMOVED))))
    removed = os.path.join(folder, f"{folder_tree.PRIVATE}old-{secrets.token_hex(8)}")
    os.rename(tree, removed)
    shutil.rmtree(removed)
