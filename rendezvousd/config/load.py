"""The daemon's configuration: defaults, a TOML file, RENDEZVOUSD_* variables and flags. Later sources override earlier
ones."""

from __future__ import annotations

import argparse
import ipaddress
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from rendezvousd.common.command_line import ArgumentParser, OneLineError, closest
from rendezvousd.common.manual import page_path
from rendezvousd.common.services import HOSTS_PREFIX
from rendezvousd.common.text_files import read_text
from rendezvousd.common.token_file import default_path, make_token_file
from rendezvousd.config.encryption import encrypted
from rendezvousd.config.options import (
    CLIENT_VARIABLES,
    CONFIG_VARIABLE,
    OPTIONS,
    PREFIX,
    SERVICE_VARIABLE,
    TOKEN_VARIABLE,
    WORKER_VARIABLES,
    Address,
    Config,
    EtcdOptions,
    Option,
)
from rendezvousd.core.membership.lease_math import LEASE_MAX_S
from rendezvousd.core.settings import Limits, Timing

DESCRIPTION = """\
Serve rendezvous to the nodes of PyTorch jobs.

examples:
  # On a head host. Other machines connect with the token file that it names.
  rendezvousd --secure

  # For this machine only, without a token.
  rendezvousd

  # One of several daemons. If the leader dies, another takes over.
  rendezvousd --secure --token-file=/etc/rendezvousd/tokens \\
              --backend=etcd --etcd-endpoints=etcd-1:2379,etcd-2:2379
"""

EPILOG = f"""\
exit codes: 0 after SIGTERM or SIGINT, 2 for a wrong option, 1 for other errors

{PREFIX}NAME sets --name, and so does a key in the file of --config.
A flag overrides a variable, and a variable overrides the file.
The manual is {{manual}}
"""

__all__ = ["OPTIONS", "Address", "CannotListen", "Config", "ConfigError", "EtcdOptions", "load"]


class ConfigError(OneLineError):
    """The configuration cannot be used. The text is one line with the place, the value and what is expected."""


class CannotListen(ConfigError):
    """An address cannot be used now. Another program may have it, or the network may not be up yet."""


IGNORED = WORKER_VARIABLES | CLIENT_VARIABLES | {CONFIG_VARIABLE}
_BY_NAME = {option.name: option for option in OPTIONS}


# ------------------------------------------------------------------------------------------------ sources


@dataclass(frozen=True, slots=True)
class _Given:
    texts: tuple[str, ...]
    source: str  # "--last-call-timeout", "RENDEZVOUSD_LAST_CALL_TIMEOUT", "file.toml: last-call-timeout"


def load(argv: Sequence[str], environ: Mapping[str, str]) -> Config:
    """Read all sources. `argv` has no program name. Raises ConfigError, and SystemExit for --help and --version."""
    flags, path = _from_flags(argv)
    variables = _from_variables(environ)
    path = path or environ.get(CONFIG_VARIABLE, "")
    given = (_from_file(os.path.expanduser(path)) if path else {}) | variables | flags
    values: dict[str, dict[str, Any]] = {"": {}, "timing": {}, "limits": {}, "etcd": {}}
    for name, found in given.items():
        option = _BY_NAME[name]
        values[option.part][option.field] = _read(option, found)
    config = Config(
        **{"token": environ.get(TOKEN_VARIABLE, "").strip().removeprefix("\ufeff"), **values[""]},
        timing=Timing(**values["timing"]),
        limits=Limits(**values["limits"]),
        etcd=EtcdOptions(**values["etcd"]),
    )
    if "ended-job-ttl" in given:
        config = replace(config, account_s=config.timing.ended_job_ttl_s)
    if config.backend == "local" and (config.only_job or config.hosted_by or config.control_fd is not None):
        config = replace(config, backend="memory")  # a daemon that a launcher hosts ends with its job
    _check(config, given)
    try:
        return encrypted(_secured(config, environ) if config.secure else config, environ)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def _secured(config: Config, environ: Mapping[str, str]) -> Config:
    """Return the configuration with a token file, which is made if there is none."""
    if config.token_file:
        return config
    path = default_path(environ)
    try:
        make_token_file(path, with_key=not config.tls_cert)
    except OSError as error:
        raise ConfigError(f"--secure: cannot write {path} and its key: {error.strerror}; give --token-file") from None
    return replace(config, token_file=str(path))


def _read(option: Option, given: _Given) -> Any:
    found = []
    for text in given.texts:
        try:
            found.append(option.parse(text))
        except ValueError as error:
            raise ConfigError(f"{given.source}={text}: {error}") from None
    return tuple(found) if option.repeatable else found[-1]


def _from_flags(argv: Sequence[str]) -> tuple[dict[str, _Given], str]:
    """Return the options that are given as flags, and the path of --config."""
    parsed, rest = parser().parse_known_args(list(argv))
    if rest:
        name = rest[0].partition("=")[0]
        if not name.startswith("-"):
            raise ConfigError(f"unexpected argument {name}: the daemon takes options only; see --help")
        flags = [option.flag for option in OPTIONS if not option.internal]
        raise ConfigError(f"unknown option {name}{_near(name, flags)}")
    found = vars(parsed)
    path: str = found.pop("config", "")
    given = {name: _Given(tuple(_items(_BY_NAME[name], texts)), _BY_NAME[name].flag) for name, texts in found.items()}
    return given, path


def _items(option: Option, texts: Sequence[str]) -> list[str]:
    """Return the values of an option. Those of a repeatable option may be separated by commas."""
    if not option.repeatable:
        return list(texts)
    return [item.strip() for text in texts for item in text.split(",")]


def _from_variables(environ: Mapping[str, str]) -> dict[str, _Given]:
    names = {option.variable: option for option in _BY_NAME.values()}
    found: dict[str, _Given] = {}
    for variable, text in environ.items():
        if not variable.startswith(PREFIX) or variable in IGNORED:
            continue
        option = names.get(variable)
        if option is None:
            if SERVICE_VARIABLE.fullmatch(variable) or variable.startswith(HOSTS_PREFIX):
                continue
            known = [*(option.variable for option in OPTIONS), CONFIG_VARIABLE]
            raise ConfigError(f"unknown variable {variable}{_near(variable, known)}")
        if text.strip():  # an empty variable counts as not set, because container files cannot remove one
            found[option.name] = _Given(tuple(_items(option, [text])), variable)
    return found


def _from_file(path: str) -> dict[str, _Given]:
    if sys.version_info >= (3, 11):
        import tomllib  # most daemons start without a file
    else:
        import tomli as tomllib

    try:
        document = tomllib.loads(read_text(path))
    except OSError as error:
        raise ConfigError(f"configuration file {path}: {error.strerror}") from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"configuration file {path} is not TOML: {error}") from None
    found: dict[str, _Given] = {}
    for key, value in document.items():
        option = _BY_NAME.get(key)
        if option is None or not option.in_file:
            keys = [option.name for option in OPTIONS if option.in_file]
            raise ConfigError(f"{path}: unknown key {key}{_near(key, keys)}")
        found[key] = _Given(tuple(_toml_texts(path, option, value)), f"{path}: {key}")
    return found


def _toml_texts(path: str, option: Option, value: object) -> list[str]:
    if not option.value and isinstance(value, bool):
        return ["yes" if value else "no"]
    items = value if option.repeatable and isinstance(value, list) else [value]
    wanted: tuple[type, ...] = (int, float) if option.number else (str,)
    kind = "a number" if option.number else "texts in quotes" if option.repeatable else "a text in quotes"
    if option.value == "SECONDS":
        wanted, kind = (int, float, str), 'seconds, or a duration such as "10min"'
    for item in items:
        if not isinstance(item, wanted) or isinstance(item, bool):
            raise ConfigError(f"{path}: {option.name} = {item!r}: expected {kind}")
    if not items:
        raise ConfigError(f"{path}: {option.name} = []: expected at least one {option.value}")
    return [str(item) for item in items]


def _near(name: str, known: list[str]) -> str:
    """Return the end of an error: the known name that looks like `name`, if there is one. A prefix that all names have
    does not count."""
    by_rest = {_without_prefix(text): text for text in known}
    close = closest(_without_prefix(name), by_rest)
    return f": did you mean {by_rest[close]}?" if close else ": see rendezvousd --help"


def _without_prefix(name: str) -> str:
    return name.removeprefix("--").removeprefix(PREFIX)


# ------------------------------------------------------------------------------------------------ combinations

# (a value, the one that it must not exceed)
_ORDER = (
    ("last-call-timeout", "last-call-max"),
    ("growth-delay", "growth-delay-max"),
    ("recovery", "recovery-max"),
    ("cooldown", "cooldown-max"),
    ("growth-backoff-window", "growth-backoff-reset"),
    ("max-store-value-bytes", "max-store-bytes"),
)
# Room in a message for names, ids and counts around its largest field.
_ENVELOPE_BYTES = 32 << 10


def _check(config: Config, given: Mapping[str, _Given]) -> None:
    """Check values that are valid alone but not together."""
    for low, high in _ORDER:
        if _value(config, low) > _value(config, high):
            raise ConfigError(
                f"{_setting(config, given, low)} is more than {_setting(config, given, high)}: "
                "lower one, or raise the other"
            )
    _check_etcd(config, given)
    _check_folder(config, given)
    _check_clients(config)
    if config.timing.lease_s > LEASE_MAX_S:
        raise ConfigError(
            f"{_setting(config, given, 'heartbeat')} and {_setting(config, given, 'lease-intervals')}: a silent node "
            f"would be lost after {config.timing.lease_s:g} s: expected at most a week ({LEASE_MAX_S:g} s)"
        )
    limits = config.limits
    room = limits.message_bytes - _ENVELOPE_BYTES
    if limits.store_key_bytes + limits.store_value_bytes > room:
        raise ConfigError(
            f"{_setting(config, given, 'max-store-value-bytes')} does not fit, with its key, into a message "
            f"({_setting(config, given, 'max-message-bytes')}): expected at most {room - limits.store_key_bytes}"
        )
    if limits.error_text_bytes * limits.failures_per_node > room:
        raise ConfigError(
            f"{_setting(config, given, 'max-failures-per-node')} and {_setting(config, given, 'max-error-text')}: "
            f"such texts do not fit into a message ({_setting(config, given, 'max-message-bytes')}): lower one of them"
        )


def _check_etcd(config: Config, given: Mapping[str, _Given]) -> None:
    etcd = config.etcd
    if config.backend == "etcd" and not etcd.endpoints:
        raise ConfigError("--backend=etcd needs --etcd-endpoints=HOST:PORT,...")
    if config.backend != "etcd" and etcd != EtcdOptions():
        setting = next(_setting(config, given, name) for name in given if _BY_NAME[name].part == "etcd")
        raise ConfigError(f"{setting} needs --backend=etcd")
    if bool(etcd.cert) != bool(etcd.key):
        raise ConfigError("--etcd-cert and --etcd-key go together: give both or none")
    if bool(etcd.user) != bool(etcd.password_file):
        raise ConfigError("--etcd-user and --etcd-password-file go together: give both or none")
    _check_tls(("--etcd-ca", etcd.ca), ("--etcd-cert", etcd.cert), ("--etcd-key", etcd.key))
    _check_file("--etcd-password-file", etcd.password_file)


def _check_folder(config: Config, given: Mapping[str, _Given]) -> None:
    if config.backend == "folder" and not config.folder:
        raise ConfigError("--backend=folder needs --folder=PATH")
    for name in ("folder", "folder-ttl", "trust-folder"):
        if config.backend != "folder" and _value(config, name):
            raise ConfigError(f"{_setting(config, given, name)} needs --backend=folder")


def _check_clients(config: Config) -> None:
    """Check what clients must have."""
    if bool(config.tls_cert) != bool(config.tls_key):
        raise ConfigError("--tls-cert and --tls-key go together: give both or none")
    if config.tls_client_ca and not config.tls_cert:
        raise ConfigError("--tls-client-ca needs --tls-cert and --tls-key")
    _check_tls(
        ("--tls-client-ca", config.tls_client_ca), ("--tls-cert", config.tls_cert), ("--tls-key", config.tls_key)
    )
    _check_file("--token-file", config.token_file)
    if config.secure and config.insecure:
        raise ConfigError("--secure and --insecure exclude each other: give one of them")
    if not (config.is_protected or config.secure or config.insecure or config.hosted_by):
        for address in config.listen:
            if not is_local(address.host):
                raise ConfigError(
                    f"--listen={address}: every process that reaches this port could control all jobs; add --secure, "
                    "or --insecure if the network keeps others out"
                )


def is_local(host: str) -> bool:
    """Return whether only this machine can connect to an address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _check_tls(ca: tuple[str, str], cert: tuple[str, str], key: tuple[str, str]) -> None:
    """Check the files of three options. Empty paths are ignored."""
    for option, path in (ca, cert, key):
        _check_file(option, path)
    if ca[1] or cert[1]:
        from rendezvousd.common.tls_files import find_problem  # most daemons use no TLS

        try:
            problem = find_problem(ca, cert, key)
        except OSError as error:
            names = {path: f"{option}={path}" for option, path in (key, cert, ca)}
            problem = f"{names.get(error.filename, 'a file for TLS')}: {error.strerror}"
        if problem:
            raise ConfigError(problem)


def _check_file(option: str, path: str) -> None:
    if path and not os.access(path, os.R_OK):
        raise ConfigError(f"{option}={path}: no such file, or it cannot be read")


def _value(config: Config, name: str) -> Any:
    option = _BY_NAME[name]
    return getattr(getattr(config, option.part) if option.part else config, option.field)


def _setting(config: Config, given: Mapping[str, _Given], name: str) -> str:
    found = given.get(name)
    if found is None:
        return f"{name}={_value(config, name):g} (the default)"
    return f"{found.source}={found.texts[-1]}"


# ------------------------------------------------------------------------------------------------ argparse


class _Parser(ArgumentParser):
    error_type = ConfigError


def parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="rendezvousd",
        usage="rendezvousd [options]",
        description=DESCRIPTION,
        epilog=EPILOG.format(manual=page_path("clusters/daemon.md")),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
        argument_default=argparse.SUPPRESS,
    )
    parser.add_version()
    parser.add_argument("--config", metavar="FILE", help="TOML file with any of these options")
    titles = {
        "": parser,
        "etcd": parser.add_argument_group("etcd"),
        "timing": parser.add_argument_group("timing"),
        "limits": parser.add_argument_group("limits"),
    }
    for option in OPTIONS:
        default = "" if option.default in (None, "", (), False) else f" ({_shown(option.default)})"
        help_text = argparse.SUPPRESS if option.internal else f"{option.help}{default}"
        if option.value:
            kind = {"metavar": option.value, "action": "append"}
        else:
            kind = {"action": "append_const", "const": "yes"}
        titles[option.part].add_argument(option.flag, dest=option.name, help=help_text, **kind)  # type: ignore[arg-type]
    return parser


def _shown(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(str(item) for item in value)
    return f"{value:g}" if isinstance(value, float) else str(value)
