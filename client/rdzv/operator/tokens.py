"""Edit the token file of a daemon on this host. The daemon reads it again when it changes."""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
import time
from argparse import Namespace
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from rdzv.net.credentials import TOKEN_FILE
from rdzv.operator.client import Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rendezvousd.common.text_files import read_text
from rendezvousd.common.token_file import default_path, key_path, make_key, new_secret
from rendezvousd.common.token_lines import (
    ROLES,
    Token,
    digest_in,
    fields_of,
    names_certificates,
    parse,
    pattern_problem,
    with_header,
)
from rendezvousd.common.whole_files import write_whole

CONFIRM_S = 3.0  # a daemon looks at its file once a second
RETRY_S = 0.25


def token(client: Client, options: Namespace, printer: Printer) -> None:
    default = str(default_path(os.environ))
    path = os.path.realpath(options.file or os.environ.get(TOKEN_FILE) or default)
    if options.action == "list":
        for fields in map(fields_of, _read(path, missing_is_empty=False)):
            if len(fields) == 4:
                certificates = f", certificates {fields[3]}" if names_certificates(fields[3]) else ""
                printer.text(f"{fields[0]}: {fields[1]}, jobs {fields[2]}{certificates}")
    elif not options.name:
        raise CtlError(ExitCode.USAGE, f"rdzvctl token {options.action} needs the name of the token")
    elif options.action == "create":
        _check(options)
        with _locked(path, create=True):
            printer.text(_create(path, options))
    else:
        may_be_copy = not options.file and path != os.path.realpath(default)
        with _locked(path, create=False):
            printer.text(_revoke(client, path, options.name, may_be_copy=may_be_copy))


def _create(path: str, options: Namespace) -> str:
    """Add a token, and return its secret."""
    lines = _read(path, missing_is_empty=True)
    tokens = _tokens(path, lines)
    if any(it.name == options.name.strip() for it in tokens):
        raise CtlError(ExitCode.USAGE, f"{path} has a token {options.name!r} already: revoke it first")
    secret = new_secret(_digest(path, tokens))
    _write(path, with_header([*lines, f"{options.name}:{options.roles}:{options.jobs}:{secret}"]))
    return secret


def _digest(path: str, tokens: tuple[Token, ...]) -> str:
    """Return the digest for a new secret: that of the others. A new file gets a key. Empty: the file's daemon has no
    certificate of ours, and one would lock its clients out."""
    if tokens or (os.path.exists(path) and not os.path.exists(key_path(path))):
        return next(filter(None, (digest_in(it.secret) for it in tokens)), "")
    try:
        return make_key(path)
    except OSError as error:
        raise CtlError(ExitCode.FAILED, f"{key_path(path)}: {error.strerror}") from None


def _revoke(client: Client, path: str, name: str, *, may_be_copy: bool) -> str:
    """Remove a token, and check that the daemons refuse it. Return the result for people. `may_be_copy`: the path is
    from the variable that clients use too, so only a daemon can show that it reads this file."""
    lines = _read(path, missing_is_empty=False)
    revoked = {fields_of(line)[3] for line in lines if _name(line) == name}
    if not revoked:
        names = ", ".join(filter(None, map(_name, lines))) or "none"
        raise CtlError(ExitCode.NOT_FOUND, f"{path} has no token {name!r}; its tokens: {names}")
    others = _tokens(path, ["" if _name(line) == name else line for line in lines])
    if twin := next((it for it in others if _admits(it, revoked)), None):
        text = f"token {twin.name} in {path} admits the same clients as {name}: edit the file; nothing was changed"
        raise CtlError(ExitCode.FAILED, text)
    copy = f"{TOKEN_FILE} names {path}, which no daemon is known to read: give the daemon's file with --file"
    before = _accepting(client, revoked)
    if may_be_copy and not before:
        raise CtlError(ExitCode.FAILED, f"{name} is not revoked. {copy}")
    _write(path, with_header([line for line in lines if _name(line) != name]))
    still, give_up_at = before, time.monotonic() + CONFIRM_S
    while still and time.monotonic() < give_up_at:
        time.sleep(RETRY_S)
        still = _accepting(client, revoked)
    if may_be_copy and still == before:
        _write(path, lines)
        raise CtlError(ExitCode.FAILED, f"{name} is not revoked. {copy}")
    if still:
        text = f"{name} is removed from {path}, but still works at {', '.join(still)}"
        raise CtlError(ExitCode.FAILED, f"{text}: revoke it in the --token-file of each daemon")
    last = "" if others else " The file has no token left, so it admits no client."
    if not before:
        return f"{name} is removed from {path}. No daemon has confirmed that it reads this file.{last}"
    return f"{name} is revoked. The daemon ends open connections with it.{last}"


def _admits(other: Token, revoked: set[str]) -> bool:
    """Return whether this token has the secret or the certificates of a revoked one."""
    return other.secret in revoked or any(fnmatchcase(it, other.certificate) for it in revoked if other.certificate)


def _accepting(client: Client, revoked: set[str]) -> list[str]:
    """Return the daemons that accept one of these secrets. Certificates cannot be tried without their keys."""
    tried = [it for it in revoked if it.isascii() and it.isprintable() and not names_certificates(it)]
    return sorted({str(at) for secret in tried for at in client.accepting(secret)})


def _tokens(path: str, lines: list[str]) -> tuple[Token, ...]:
    try:
        return parse("\n".join(lines))
    except ValueError as error:
        raise CtlError(ExitCode.FAILED, f"a daemon would ignore a change of {path}: {error}") from None


@contextlib.contextmanager
def _locked(path: str, *, create: bool) -> Iterator[None]:
    """Let other commands wait in this scope, because they would write a revoked token back."""
    directory = os.path.dirname(path)
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # some file systems have no locks; the edit reports other errors
            if create:
                os.makedirs(directory, mode=0o700, exist_ok=True)
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _check(options: Namespace) -> None:
    if unknown := set(options.roles.split(",")) - set(ROLES):
        raise CtlError(
            ExitCode.USAGE, f"--roles={options.roles}: unknown {min(unknown)!r}: expected {', '.join(ROLES)}"
        )
    for value in (options.name, options.jobs):
        if not value or ":" in value or not value.isprintable() or value.startswith(("#", " ")):
            raise CtlError(ExitCode.USAGE, f"{value!r}: expected printable text without a colon")
    if problem := pattern_problem(options.jobs):
        sys.stderr.write(f"rdzvctl: warning: --jobs={problem}\n")


def _name(line: str) -> str:
    """Return the name of the token in a line; empty: the line has none."""
    return fields[0] if len(fields := fields_of(line)) == 4 else ""


def _read(path: str, *, missing_is_empty: bool) -> list[str]:
    try:
        return read_text(path).splitlines()
    except FileNotFoundError:
        if missing_is_empty:
            return []
        raise CtlError(ExitCode.NOT_FOUND, f"{path}: no such file; --file names the daemon's --token-file") from None
    except OSError as error:
        raise CtlError(ExitCode.FAILED, f"{path}: {error.strerror}") from None


def _write(path: str, lines: list[str]) -> None:
    """Replace the file at once, so that the daemon never reads half of it. A new file can be read by its owner only."""
    directory = os.path.dirname(os.path.abspath(path))
    try:
        os.makedirs(directory, mode=0o700, exist_ok=True)
        # Root may run this, and the daemon another user.
        write_whole(
            Path(path), "".join(f"{line}\n" for line in lines).encode(), is_durable=True, mode=0o600, keeps_access=True
        )
    except OSError as error:
        raise CtlError(ExitCode.FAILED, f"{path}: {error.strerror}") from None
