"""Whether a daemon encrypts with a certificate of ours. It does if one of its secrets has the digest of one."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import replace

from rendezvousd.common.text_files import read_text
from rendezvousd.common.token_file import KEY, default_path, key_digest, key_path
from rendezvousd.common.token_lines import ROLES, Token, digest_in, parse
from rendezvousd.config.options import TOKEN_VARIABLE, Config


def encrypted(config: Config, environ: Mapping[str, str]) -> Config:
    """Return the configuration with the certificate that its secrets name. Raises ValueError if its key is missing."""
    tokens = [Token(TOKEN_VARIABLE, frozenset(), "*", config.token)]
    is_overridden = bool(config.only_job and config.token)  # as it is for the launcher that hosts this daemon
    if os.path.isfile(config.token_file) and not is_overridden:
        with contextlib.suppress(OSError, ValueError):  # reported when the tokens are loaded
            tokens += parse(read_text(config.token_file), one_job=bool(config.only_job))
    if not (digests := {digest_in(it.secret) for it in tokens} - {""}):
        return config
    if config.tls_cert:  # the clients of the user's own certificate have its CA
        with contextlib.suppress(OSError):
            return replace(config, is_pinned=key_digest(config.tls_key) in digests)
        return config
    key = key_path(config.token_file or str(default_path(environ)))
    config = replace(config, tls_cert=key, tls_key=key, is_pinned=True)
    if problem := _lacking(config, tokens):
        raise ValueError(problem)
    return config


def key_problem(config: Config, tokens: Iterable[Token]) -> str:
    """Return a warning about the tokens of a running daemon. Those of a launcher's daemon may be for its page only."""
    return "" if config.only_job else _lacking(config, tokens)


def _lacking(config: Config, tokens: Iterable[Token]) -> str:
    """Return why the clients of one of these tokens would not accept this daemon, and what to do. Empty: all would."""
    pinned = [it for it in tokens if digest_in(it.secret)]
    if not pinned or (config.tls_cert and not config.is_pinned):
        return ""
    if not config.tls_cert:
        return f"token {pinned[0].name} needs TLS, and this daemon has started without: restart it"
    try:
        served = key_digest(config.tls_key)
    except OSError as error:
        name, why = pinned[0].name, error.strerror
    else:
        name, why = next((it.name for it in pinned if digest_in(it.secret) != served), ""), "it has another key"
    if not name:
        return ""
    cure = f"copy the {KEY} file that is beside the original token file to that path"
    if config.only_job:
        cure = f"set {TOKEN_VARIABLE} on all nodes to one output of `openssl rand -hex 16`, or {cure}"
    return f"token {name} needs its daemon's key in {config.tls_key} ({why}): {cure}"


def plain_text_line(config: Config) -> str:
    """Return the line of a daemon that serves other machines without TLS. Empty: this is none."""
    if config.tls_cert or not (config.is_protected or config.insecure):
        return ""
    path = shlex.quote(config.token_file)
    if not config.token_file:
        step = f"without {TOKEN_VARIABLE if config.token else '--insecure'}, as: rendezvousd --secure"
    elif config.secure and config.token_file == str(default_path(os.environ)):
        step = f"after: mv {path} {path}.old"
    else:
        step = f"after: mv {path} {path}.old && rdzvctl token create owner --roles={','.join(ROLES)} --file={path}"
    return f"connections are in plain text; to encrypt them, with a new token, start again {step}"
