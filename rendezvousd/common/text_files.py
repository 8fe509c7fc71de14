"""Reads files that people edit, however their editor saves them."""

from __future__ import annotations

import codecs
import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from rendezvousd.common.memory_file import memory_file

BYTES_MAX = 16 << 20  # room for 100,000 tokens


def read_text(path: str) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with a byte order mark. The mark is removed, and lines end with
    a newline. Raises OSError and UnicodeDecodeError."""
    return decode(_read_bounded(path), "strict")


def read_ascii(path: str) -> str:
    """Like `read_text`, for a file that has other characters than ASCII only in comments. Raises OSError."""
    return decode(_read_bounded(path), "replace")


def _read_bounded(path: str) -> bytes:
    """A wrong path may name a checkpoint, or a device without an end. Raises OSError."""
    with open(path, "rb") as file:
        data = file.read(BYTES_MAX + 1)
    if len(data) > BYTES_MAX:
        raise OSError(errno.EFBIG, f"expected a text file of at most {BYTES_MAX >> 20} MiB", path)
    return data


@contextlib.contextmanager
def plain_pem(path: str) -> Iterator[str]:
    """Yield the path of a file with the same text that OpenSSL can read. An empty path stays. Raises OSError."""
    if not path:
        yield path
        return
    with open(memory_file("pem"), "wb", buffering=0) as copy:
        copy.write(read_ascii(path).encode())
        yield f"/proc/self/fd/{copy.fileno()}"


def decode(data: bytes, errors: str) -> str:
    """Return the text of a file's bytes, as `read_text` does. `errors`: as for `bytes.decode`."""
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    text = data.decode(encoding, errors).replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")  # files that were joined have further marks


def read_or_empty(path: Path) -> str:
    """Return the text of a file that may be missing or closed to this user, as those of /proc and /sys."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def read_kernel_file(path: Path | str) -> str:
    """Like `read_or_empty`, for a short table such as /proc/meminfo, which the kernel returns in one piece.

    This makes only three system calls. After each one, a thread that polls takes the GIL from the others.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            return os.read(descriptor, 1 << 16).decode(errors="replace")
        finally:
            os.close(descriptor)
    except OSError:
        return ""
