"""Where reports are kept. The calls may block."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rendezvousd.common.token_file import state_folder
from rendezvousd.common.whole_files import write_whole

KEPT_MAX = 50  # in the state folder


def name_of(run_id: str, job_uid: str) -> str:
    return re.sub(r"[^A-Za-z0-9.-]", "_", f"report-{run_id[:80]}-{job_uid[:80]}.html")


def save(name: str, content: bytes, log_dir: str | None, environ: Mapping[str, str]) -> Path:
    """Write a file that only its owner can read into `log_dir`, or else into the state folder. Raises OSError."""
    if log_dir:
        with suppress(OSError):  # a full disk there may be the fault that the report is about
            return _write(Path(log_dir), name, content)
    state_folder(environ).mkdir(parents=True, exist_ok=True, mode=0o700)
    path = _write(state_folder(environ) / "reports", name, content)
    with suppress(OSError):  # another job may remove the same files
        others = set(path.parent.glob("report-*.html")) - {path}
        for old in sorted(others, key=lambda other: -other.lstat().st_mtime)[KEPT_MAX - 1 :]:
            old.unlink()
    return path


def _write(folder: Path, name: str, content: bytes) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    path = folder.absolute() / name
    write_whole(path, content, mode=0o600)
    return path
