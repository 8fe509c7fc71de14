"""The token file that --secure makes, and the key beside it."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Mapping
from pathlib import Path

from rendezvousd.common.text_files import read_text
from rendezvousd.common.token_lines import ROLES, with_digest, with_header
from rendezvousd.common.whole_files import write_whole

NAME = "tokens"
KEY, CERTIFICATE = ".key", ".crt"  # after the name of a token file
SECRET_BYTES = 24


def state_folder(environ: Mapping[str, str]) -> Path:
    """Return our folder in the user's directory for state (XDG_STATE_HOME)."""
    state = environ.get("XDG_STATE_HOME") or os.path.join(os.path.expanduser("~"), ".local", "state")
    return Path(state) / "rendezvousd"


def default_path(environ: Mapping[str, str]) -> Path:
    return state_folder(environ) / NAME


def key_path(token_file: str) -> str:
    """Return the file with the key and the certificate that the secrets of a token file name."""
    beside = token_file + KEY
    return beside if os.path.exists(beside) else os.path.realpath(token_file) + KEY


def key_digest(path: str) -> str:
    """Return the digest of the certificate in such a file. Raises OSError, also if it is not whole."""
    from rendezvousd.common import certificates, tls_files  # most launchers need no ssl

    if tls_files.find_problem(("", ""), ("", path), ("", path)):
        raise OSError(errno.EINVAL, "expected a key and its certificate", path)
    return certificates.digest(read_text(path))


def make_key(token_file: str) -> str:
    """Make the key beside a token file, unless it is there, and a file with the certificate alone. Return the digest.
    Raises OSError."""
    from rendezvousd.common.certificates import first_certificate, make_certificate

    path = key_path(token_file)
    if not os.path.exists(path):
        write_whole(Path(path), make_certificate().encode(), is_durable=True, mode=0o600, may_replace=False)
    digest = key_digest(path)  # another process may have been faster
    write_whole(Path(path).with_suffix(CERTIFICATE), first_certificate(read_text(path)).encode(), mode=0o644)
    return digest


def new_secret(digest: str) -> str:
    """Return a secret for the daemon with this certificate. Empty: it has none of ours."""
    return with_digest(secrets.token_hex(SECRET_BYTES), digest)


def make_token_file(path: Path, *, with_key: bool) -> None:
    """Write a file with one token for everything, which only its owner can read. An existing file is left as it is.
    Raises OSError."""
    if os.path.lexists(path):
        return
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    header, owner = with_header([f"owner:{','.join(ROLES)}:*:{new_secret(make_key(str(path)) if with_key else '')}"])
    write_whole(path, f"{header}\n{owner}\n".encode(), is_durable=True, mode=0o600, may_replace=False)
