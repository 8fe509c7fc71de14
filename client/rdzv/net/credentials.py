"""How a client proves who it is, and how it knows the daemon: a token, and certificates for TLS.

The settings are environment variables, so that workers, helper processes and tools have them too. Files are read again
for each connection, because they may be replaced while a job runs. A launcher keeps their last content for the time
in which they hang. gRPC is imported only where it is needed, because the process of torchrun must not have it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from rdzv.compat.swallowed import suppress
from rdzv.net.endpoints import Endpoint, grpc_target
from rendezvousd.common.text_files import read_text
from rendezvousd.common.token_file import default_path, key_path
from rendezvousd.common.token_lines import (
    WORKER,
    digest_in,
    fields_of,
    has_header,
    key_id,
    names_certificates,
    with_digest,
    worker_proof,
)

if TYPE_CHECKING:
    import ssl

    import grpc

    from rdzv.net.channels import Options
    from rendezvousd.common.rereading import Rereader

TOKEN = "RENDEZVOUSD_TOKEN"  # a secret, or a worker's token
TOKEN_FILE = "RENDEZVOUSD_TOKEN_FILE"  # a file with a secret, or a token file of a daemon
CA, CERT, KEY = "RENDEZVOUSD_CLIENT_CA", "RENDEZVOUSD_CLIENT_CERT", "RENDEZVOUSD_CLIENT_KEY"
# The keys of --rdzv-conf that set them.
CONF = {"token_file": TOKEN_FILE, "tls_ca": CA, "tls_cert": CERT, "tls_key": KEY}

_made_up: set[str] = set()  # by `use_own`
_unchecked: dict[Endpoint, str] = {}  # certificates, from `finds_encryption`
_rereaders: dict[tuple[str, ...], Rereader[Any]] | None = None  # by paths. None: each caller reads the files itself


class CredentialsError(OSError):
    """A file with a token or a certificate cannot be used. The text is for users."""


def _latest(paths: tuple[str, ...], read: Callable[[], Any]) -> Any:
    """Return the result of `read`, which reads these files. See `aio_channel`."""
    if _rereaders is None:
        return read()
    from rendezvousd.common.rereading import SLOW_AT_CONNECT_S, Rereader  # workers need no asyncio

    return _rereaders.setdefault(paths, Rereader(read, SLOW_AT_CONNECT_S)).value()


def token(environ: Mapping[str, str] | None = None) -> str:
    """Return the token; empty: none. Raises CredentialsError."""
    environ = os.environ if environ is None else environ
    if given := environ.get(TOKEN, "").strip():
        return _sendable(given.removeprefix("\ufeff"), TOKEN)
    path = environ.get(TOKEN_FILE, "")
    if not path:
        return ""
    text, source = _latest((path,), partial(_read, TOKEN_FILE, path)).decode(), f"{TOKEN_FILE}={path}"
    try:
        has_header(text)
    except ValueError as error:
        raise CredentialsError(f"{source}: {error}") from None
    for fields in filter(None, map(fields_of, text.splitlines())):
        if not names_certificates(fields[-1]):
            return _sendable(fields[-1], source)
    raise CredentialsError(f"{source}: the file has no token")


def _sendable(secret: str, source: str) -> str:
    if not (secret.isascii() and secret.isprintable()):
        raise CredentialsError(f"{source}: expected a secret of printable ASCII characters")
    return secret


def is_given(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether there is a token."""
    environ = os.environ if environ is None else environ
    return bool(environ.get(TOKEN, "").strip() or environ.get(TOKEN_FILE))


def may_be_replaced(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether the token is in a file, which may get another one."""
    environ = os.environ if environ is None else environ
    return bool(environ.get(TOKEN_FILE)) and not environ.get(TOKEN, "").strip()


def metadata(environ: Mapping[str, str] | None = None) -> tuple[tuple[str, str], ...]:
    """Return what proves the token with each call. A token with a digest is part of its channel instead, so that no
    older channel sends it. Raises CredentialsError."""
    found = token(environ)
    is_in_channel = digest_in(found) and not has_certificates(environ)
    return (("authorization", f"Bearer {found}"),) if found and not is_in_channel else ()


def worker_token(run_id: str, environ: Mapping[str, str] | None = None) -> str:
    """Return a token that opens the store of this job and nothing else; empty: there is no token. Raises
    CredentialsError. The daemon's side is rendezvousd/rpc/tokens.py."""
    secret = token(environ)
    if not secret or secret.startswith(f"{WORKER}."):
        return secret
    return with_digest(f"{WORKER}.{key_id(secret)}.{worker_proof(secret, run_id)}", digest_in(secret))


def for_workers(run_id: str, environ: Mapping[str, str], token_file: str = "") -> dict[str, str]:
    """Return the environment of a worker with the worker's token in place of the launcher's. `token_file`: a file that
    has this token; empty: none. Raises CredentialsError."""
    found = without_token(environ)
    if token_file:
        found[TOKEN_FILE] = token_file
    elif given := worker_token(run_id, environ):
        found[TOKEN] = given
    return found


def without_token(environ: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the token."""
    return {name: value for name, value in environ.items() if name not in (TOKEN, TOKEN_FILE)}


def use(conf: Mapping[str, str], environ: MutableMapping[str, str] | None = None) -> None:
    """Set the variables for these keys of --rdzv-conf."""
    environ = os.environ if environ is None else environ
    for key, path in conf.items():
        environ[CONF[key]] = os.path.abspath(path)


def use_own(environ: MutableMapping[str, str] | None = None, *, digest: str = "") -> None:
    """Use a token that only this launcher has, for a daemon of its own on this machine. `digest`: of that daemon's
    certificate. A secret of the user's choice in RENDEZVOUSD_TOKEN stays, so that its owner can ask this daemon too.
    The other settings are for another daemon."""
    environ = os.environ if environ is None else environ
    for name in CONF.values():
        environ.pop(name, None)
    given = environ.get(TOKEN, "").strip()
    if not given or given.startswith(f"{WORKER}.") or digest_in(given):
        environ[TOKEN] = with_digest(secrets.token_hex(), digest)
        _made_up.add(environ[TOKEN])


def own_token() -> str:
    """Return the token of this process if `use_own` has made it up. Empty: it has none, or one of its user."""
    return os.environ[TOKEN] if os.environ.get(TOKEN) in _made_up else ""


def uses_tls(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether connections to the daemon must use TLS."""
    return has_certificates(environ) or bool(_pinning_token(environ))


def _pinning_token(environ: Mapping[str, str] | None) -> str:
    """Return the token if it has a digest. Empty: it has none, or cannot be read, which the connection reports."""
    with suppress(CredentialsError):
        return found if digest_in(found := token(environ)) else ""
    return ""


def lacks_key() -> bool:
    """Return whether the token is for a daemon that encrypts, and this host does not have that daemon's key.
    Blocks."""
    if not _pinning_token(None) or has_certificates():
        return False
    return not os.path.exists(key_path(os.environ.get(TOKEN_FILE) or str(default_path(os.environ))))


def has_certificates(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether the user has given certificates. They take the place of a token's digest."""
    environ = os.environ if environ is None else environ
    return bool(environ.get(CA) or environ.get(CERT))


def certificates(environ: Mapping[str, str] | None = None) -> tuple[object, ...]:
    """Return a value that changes when a channel is out of date, as after a file with a certificate is replaced."""
    environ = os.environ if environ is None else environ
    found: list[object] = [_pinning_token(environ), *_unchecked.values()]
    for path in filter(None, (environ.get(name) for name in (CA, CERT, KEY))):
        with contextlib.suppress(OSError):
            status = os.stat(path)
            found.append((status.st_mtime_ns, status.st_ino))
    return tuple(found)


def certificate_warnings(conf: Mapping[str, str], environ: Mapping[str, str]) -> list[str]:
    """Return the warnings about the certificate that the keys of --rdzv-conf or the environment name."""
    path = conf.get("tls_cert") or environ.get(CERT)
    if not path:
        return []
    from rendezvousd.common.tls_files import ca_warning  # most clusters use no TLS

    return [warning] if (warning := ca_warning(path)) else []


def ssl_context(environ: Mapping[str, str] | None = None) -> ssl.SSLContext:
    """Return the certificates for Python's own TLS. Raises CredentialsError."""
    import ssl  # most clusters use no TLS

    environ = os.environ if environ is None else environ
    ca, cert, key = (environ.get(name, "") for name in (CA, CERT, KEY))
    for name in (CA, CERT, KEY) if cert else (CA,):
        if environ.get(name):
            _read(name, environ[name])  # the errors of OpenSSL name neither the file nor its encoding
    try:
        context = ssl.create_default_context(cafile=ca or None)
    except ssl.SSLError:
        raise CredentialsError(f"{CA}={ca}: expected a certificate in PEM format") from None
    except OSError as error:
        raise CredentialsError(f"{CA}={ca}: {error.strerror}") from None
    if not cert:
        return context
    try:
        context.load_cert_chain(cert, key or None)
    except ssl.SSLError:
        raise CredentialsError(f"{KEY}={key} is not the key of the certificate in {CERT}={cert}") from None
    except OSError as error:
        raise CredentialsError(f"{CERT}={cert}, {KEY}={key}: {error.strerror}") from None
    return context


def finds_encryption(endpoint: Endpoint, environ: Mapping[str, str] | None = None) -> bool:
    """After a failed connection, return whether the next one to this endpoint differs. A client without a digest and
    without certificates begins in plain text. If the daemon has made its own certificate, the client takes that one
    unchecked, so that a secret of the user's choice works there too. Blocks."""
    from rdzv.net import pinning  # options are read before ssl is loaded
    from rendezvousd.common.certificates import looks_ours

    before = _unchecked.get(endpoint, "")
    if not uses_tls(environ):
        with suppress(OSError):
            found = pinning.fetch(endpoint)
            _unchecked[endpoint] = found if looks_ours(found) else ""
    return _unchecked.get(endpoint, "") != before


def is_unchecked(endpoint: Endpoint) -> bool:
    """Return whether `finds_encryption` has found a certificate at this endpoint."""
    return bool(_unchecked.get(endpoint))


def tls(endpoints: Sequence[Endpoint], environ: Mapping[str, str] | None = None) -> tuple[Any, Options]:
    """Return gRPC's credentials for the first endpoint, and the options that they need. None: plain text. The other
    endpoints have the same certificate. Blocks. Raises CredentialsError, and the errors of `pinning.pinned`."""
    import grpc

    environ = os.environ if environ is None else environ
    secret = token(environ)  # this also renews it for `metadata` in an event loop
    if has_certificates(environ):
        paths = {name: environ.get(name, "") for name in (CA, KEY, CERT)}
        return grpc.ssl_channel_credentials(*_latest(tuple(paths.values()), partial(_read_checked, paths))), ()
    if not digest_in(secret) and not is_unchecked(endpoints[0]):
        return None, ()
    from rdzv.net.pinning import pinned
    from rendezvousd.common.certificates import NAME

    named = (("grpc.ssl_target_name_override", NAME),)
    if not digest_in(secret):
        return grpc.ssl_channel_credentials(_unchecked[endpoints[0]].encode()), named
    root = grpc.ssl_channel_credentials(pinned(digest_in(secret), endpoints).encode())
    return grpc.composite_channel_credentials(root, grpc.access_token_call_credentials(secret)), named


async def aio_channel(endpoint: Endpoint, options: Options) -> grpc.aio.Channel:
    """Return a channel to a daemon. Raises like `tls`.

    Its event loop must not wait for a file. So from now on, this process reads the files in threads, and uses their
    last content while they hang.
    """
    global _rereaders
    import grpc

    from rdzv.net.run_blocking import run_blocking

    _rereaders = _rereaders or {}
    credentials, more = await run_blocking(lambda: tls([endpoint]), within_s=None)
    if credentials is None:
        return grpc.aio.insecure_channel(grpc_target(endpoint), options=options)
    return grpc.aio.secure_channel(grpc_target(endpoint), credentials, options=(*options, *more))


def channel(endpoint: Endpoint, options: Options, environ: Mapping[str, str] | None = None) -> grpc.Channel:
    """Return a blocking channel to a daemon. Blocks. Raises like `tls`."""
    import grpc

    credentials, more = tls([endpoint], environ)
    if credentials is None:
        return grpc.insecure_channel(grpc_target(endpoint), options=options)
    return grpc.secure_channel(grpc_target(endpoint), credentials, options=(*options, *more))


def _read_checked(paths: Mapping[str, str]) -> list[bytes | None]:
    ssl_context(paths)  # gRPC only logs that a file cannot be used
    return [_read(name, path) if path else None for name, path in paths.items()]


def _read(name: str, path: str) -> bytes:
    try:
        return read_text(path).encode()
    except OSError as error:
        raise CredentialsError(f"{name}={path}: {error.strerror}") from None
