"""The lines of a token file. Daemons and clients read them in the same way."""

from __future__ import annotations

import re

VERSION = 1  # also of a file without a header
HEADER = f"# rendezvousd tokens, version {VERSION}"  # a comment, so that release 0.2 reads the file
URI, COMMON_NAME = "://", "cn="  # what a line has that names certificates

_HEADER = re.compile(r"^# rendezvousd tokens, version (\d+)\s*$", re.MULTILINE)
_BEFORE_SECRET = re.compile(r"[^:]+:(?:node|operator|reader|,)+:[^:]+:")  # a name or a pattern may contain a #


def has_header(text: str) -> bool:
    """Return whether the file states its version. Raises ValueError if it is an unknown one."""
    found = _HEADER.search(text)
    if found and int(found[1]) != VERSION:
        raise ValueError(f"its version is {found[1]}, and this program reads version {VERSION}: upgrade rendezvousd")
    return found is not None


def fields_of(line: str) -> list[str]:
    """Return the fields of a line without its comment: none, a secret alone, or name, roles, jobs and secret."""
    line = line.strip()
    if not line or line.startswith("#"):
        return []
    at = found.end() if (found := _BEFORE_SECRET.match(line)) else 0
    comment = r"\s#(?:\s|$)" if line.startswith(COMMON_NAME, at) else r"\s#"  # "cn=Team #1" is a name
    return (line[:at] + re.split(comment, line[at:])[0].rstrip()).split(":", 3)


def names_certificates(secret: str) -> bool:
    """Return whether the last field of a line names certificates in place of a secret."""
    return URI in secret or secret.startswith(COMMON_NAME)
