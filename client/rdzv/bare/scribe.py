"""The scribe writes log files for the launcher. It imports no other module of ours.

It is a process because an open file on a mount that hangs also blocks the exit of its process, and each program that
this process starts. It reads requests from stdin until that ends, and replies to each on stdout:

    {path, private, size, replaces, closes} as a line of JSON, and `size` bytes  →  {written, error}
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import sys


class Scribe:
    """Keeps the files open between two writes."""

    def __init__(self) -> None:
        self._descriptors: dict[str, int] = {}  # by path
        self._owners: dict[str, int] = {}  # of the private folders, by path

    def write(self, data: bytes, *, path: str, private: str, replaces: bool, closes: bool) -> dict[str, object]:
        """Append to a file, and return the reply. A file that was removed is created again, with its folders.

        `private`: one of these folders that no other user may enter, or empty. `replaces`: empty the file first.
        A path that ends with a slash is only a folder.
        """
        written = 0
        try:
            # stat() would make NFS send all cached data, at each line.
            if data and path in self._descriptors and not os.access(path, os.F_OK):
                with contextlib.suppress(OSError):
                    os.close(self._descriptors.pop(path))
            if path not in self._descriptors:
                self._create(path, private, replaces=replaces)
            while written < len(data):
                written += os.write(self._descriptors[path], data[written:])
            if closes and path in self._descriptors:
                os.close(self._descriptors.pop(path))
        except OSError as error:
            with contextlib.suppress(OSError, KeyError):  # it may be stale, so the next write opens the file again
                os.close(self._descriptors.pop(path))
            return {"written": written, "error": error.strerror}
        return {"written": written, "error": ""}

    def _create(self, path: str, private: str, *, replaces: bool) -> None:
        if private:
            os.makedirs(private, mode=0o700, exist_ok=True)
            owner = os.lstat(private).st_uid
            if self._owners.setdefault(private, owner) != owner:  # after a clean-up of /tmp, any user can take the name
                raise OSError(errno.EPERM, "another user has replaced the folder")
        folder, name = os.path.split(path)
        os.makedirs(folder, exist_ok=True)
        if name:
            mode = os.O_TRUNC if replaces else os.O_APPEND
            self._descriptors[path] = os.open(path, os.O_WRONLY | os.O_CREAT | mode, 0o666)


def main() -> None:
    scribe = Scribe()
    for line in sys.stdin.buffer:
        request = json.loads(line)
        data = sys.stdin.buffer.read(request.pop("size"))
        os.write(1, json.dumps(scribe.write(data, **request)).encode() + b"\n")


if __name__ == "__main__":
    main()
