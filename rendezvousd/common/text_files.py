"""Reads files that people edit, and those of the kernel."""

from __future__ import annotations

import errno
import os
from pathlib import Path

CHARS_MAX = 16 << 20  # room for 100,000 tokens; a wrong path may name a device without an end
NOT_UTF_8 = "expected text in UTF-8: save the file as UTF-8"
NOT_PEM = "expected PEM, and this is DER: convert it with `openssl x509 -inform DER`, or `openssl pkey` for a key"
DER = (b"\x30\x81", b"\x30\x82")  # how a certificate or a key begins


def read_text(path: str) -> str:
    """Return the text of a file in UTF-8, with plain line ends. Raises OSError, also for another encoding."""
    try:
        with open(path, encoding="utf-8-sig") as file:
            text = file.read(CHARS_MAX + 1)
    except UnicodeDecodeError as error:
        raise OSError(errno.EILSEQ, NOT_PEM if error.object.startswith(DER) else NOT_UTF_8, path) from None
    if len(text) > CHARS_MAX:
        raise OSError(errno.EFBIG, f"expected a text file of at most {CHARS_MAX >> 20} MiB", path)
    # In joined files, a later mark would hide a certificate from gRPC, or the # before a revoked token.
    return text.replace("\n\ufeff", "\n")


def read_or_empty(path: Path | str) -> str:
    """Return the text of a file that may be missing or closed to this user, as those of /proc and /sys."""
    try:
        with open(path, errors="replace") as file:
            return file.read()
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
