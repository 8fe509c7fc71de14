"""Decide which of the command's variables the hosts get. Pure."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from rdzv.net import credentials
from rdzv.node.cli.arguments import UsageError
from rdzv.node.cli.command import digest_of
from rdzv.node.schedulers import allocation, kubernetes
from rendezvousd.common.redaction import has_secret_form, is_credential, secret_values

GPUS = "CUDA_VISIBLE_DEVICES"
_IMPOSED = re.compile(r"NCCL_.*|GLOO_.*|TORCH.*|PYTHONPATH|PYTHON_EXEC")
_OF_LOGIN = re.compile(
    r"HOME|USER|USERNAME|LOGNAME|SHELL|SHLVL|PWD|OLDPWD|_|MAIL|HOST|HOSTNAME|HOSTTYPE|MACHTYPE|OSTYPE|DISPLAY|XAUTHORITY"
    r"|TERM|TERMCAP|TERM_.*|COLORTERM|COLUMNS|LINES|LS_COLORS|PS[0-4]|PROMPT_COMMAND|HIST(?:FILE|SIZE|FILESIZE|CONTROL)"
    r"|TMUX.*|STY|WINDOWID|(?:SSH|DBUS|SUDO|GPG|WAYLAND|VSCODE|SYSTEMD|WSL|BASH_FUNC)_.*|KRB5CCNAME|MOTD_SHOWN"
    r"|XDG_(?:RUNTIME_DIR|SESSION_.*|SEAT.*|VTNR)|INVOCATION_ID|JOURNAL_STREAM|NOTIFY_SOCKET|LISTEN_(?:FDS|PID|FDNAMES)"
    rf"|NVIDIA_VISIBLE_DEVICES|{kubernetes.POD_VARIABLES}"
)
_OF_SCHEDULER = re.compile(
    rf"{allocation.OWN_VARIABLES}|MASTER_(?:ADDR|PORT)|(?:LOCAL_|GROUP_|ROLE_|NODE_)?(?:RANK|WORLD_SIZE)"
)
# They name the devices or the folders of one host, and a user may have meant them for all. So a line names them.
_OF_HOST = re.compile(r"(?:CUDA|HIP|ROCR)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK")
_NETWORK_DEVICE = re.compile(r".*_(?:IFNAME|IFACE)|NCCL_IB_HCA|UCX_NET_DEVICES|NVSHMEM_HCA_LIST")
# They travel, but say how a host is set up. So it is no mistake if a login has its own.
_OF_SET_UP = re.compile(
    r"LANG|LANGUAGE|TZ|(?:LC|XDG|CONDA)_.*|VIRTUAL_ENV|(?:CUDA|ROCM)_(?:HOME|PATH)|(?i:(?:https?|all|no)_proxy)"
)
_NAMED = re.compile(r"""["'](\w+)["']|\$\{?(\w+)""")
_SCRATCH = ("TMPDIR", "TMP", "TEMP")
_SECRET = re.compile(
    r"(?:^|_)(?:TOKEN|KEY|APIKEY|PASS|PAT|AUTH|DSN|COOKIE)(?:_|\d*$)|SECRET|PASSW(?:OR)?D|PASSPHRASE|CREDENTIAL|WEBHOOK",
    re.IGNORECASE,
)
_NAMES_A_FILE = re.compile(r".*_(?:FILE|PATH|DIR)|RENDEZVOUSD_TLS_KEY|GOOGLE_APPLICATION_CREDENTIALS")
_SEARCH_PATH = re.compile(
    r"PATH|(?:PYTHON|MAN|INFO|MODULE|CLASS|C|GO)PATH|PERL5LIB"
    r"|(?:(?:DY)?LD_LIBRARY|LIBRARY|PKG_CONFIG|CMAKE_PREFIX|C_INCLUDE|CPLUS_INCLUDE)_PATH"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ForwardedVariables:
    patterns: tuple[str, ...]  # of --env
    imposed: dict[str, str]  # they replace those of a login
    offered: dict[str, str]  # they apply unless the login sets them, and only under the command's user name
    left: tuple[str, ...]  # the names that stay behind, although the user may expect them on the hosts
    settings: dict[str, str]  # the digests of the values that each host must have if the script names them
    of_own_login: dict[str, str]  # the environment in which the command's own machine begins, in place of a login


def is_ours(name: str) -> bool:
    """Return whether the command itself decides about this variable, whatever --env and the login have."""
    return name.startswith("PET_") or name in (credentials.TOKEN, *credentials.CONF.values())


def select(environ: Mapping[str, str], patterns: Sequence[str]) -> ForwardedVariables:
    """Return what travels. `patterns`: of --env. Raises UsageError.

    Rule "Variables travel": A host gets all variables of the command, except those of a host, a login or a scheduler's
    job, and those that look secret. Its login's values stay, except for those of --env, and those of NCCL, gloo and
    torch that name no network device. If the script names a setting that a host would lack, the job does not start.
    Why: A list of names misses some, and the job would then train with other settings.
    Checked in tests/node/unit/ssh/test_variables.py.
    """
    named = _named(environ, patterns)
    imposed, offered, left, of_own_login = {}, {}, [], {}
    for name, value in environ.items():
        if is_ours(name):
            continue
        if name in named:
            imposed[name] = value
        elif _OF_SCHEDULER.fullmatch(name):
            continue
        elif _OF_HOST.fullmatch(name):
            left.append(name)
        elif _OF_LOGIN.fullmatch(name) or (name == "WINDOW" and "STY" in environ):  # outside of screen, a setting
            of_own_login[name] = value
        elif _looks_secret(name, value):
            of_own_login[name] = value
            left.append(name)
        elif _IMPOSED.fullmatch(name) and not _NETWORK_DEVICE.fullmatch(name):
            imposed[name] = value
        else:
            offered[name] = of_own_login[name] = value
    of_own_login.pop("SSH_CONNECTION", None)  # it is about the user's way to this machine
    settings = {name: digest_of(environ[name]) for name in (*offered, *left) if _is_setting(name, environ[name])}
    return ForwardedVariables(
        patterns=tuple(filter(None, patterns)),
        imposed=imposed,
        offered=offered,
        left=tuple(sorted(left)),
        settings=settings,
        of_own_login=of_own_login,
    )


def for_other_user(offered: Mapping[str, str]) -> dict[str, str]:
    """Return what is still offered to a login under another name."""
    return {name: value for name, value in offered.items() if _IMPOSED.fullmatch(name)}


def named_in(texts: Iterable[str], names: Iterable[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the digest of the value of each of these variables that a source names. Empty: it is not set."""
    found = {quoted or expanded for text in texts for quoted, expanded in _NAMED.findall(text)}
    return {name: digest_of(environ[name]) if name in environ else "" for name in sorted(found.intersection(names))}


def missing(variables: ForwardedVariables, named: Mapping[str, str]) -> list[str]:
    """Return the settings that the script names and a host lacks. `named`: that host's result of `named_in`."""
    return [name for name, digest in named.items() if variables.settings[name] != digest]


def combine(
    login: Mapping[str, str], imposed: Mapping[str, str], offered: Mapping[str, str], folders: Sequence[str] = ()
) -> tuple[dict[str, str], list[str]]:
    """Return the environment of a launcher, and the names of the offered variables that it does not get. `folders`:
    those of `scratch_folders` that exist on this host."""
    usable = {name: value for name, value in offered.items() if name not in _SCRATCH or value in folders}
    environ = {**usable, **{name: value for name, value in login.items() if not is_ours(name)}, **imposed}
    for name, value in {**offered, **imposed}.items():
        if _SEARCH_PATH.fullmatch(name) and login.get(name):
            entries = [*value.split(os.pathsep), *login[name].split(os.pathsep)] if value else [login[name]]
            environ[name] = os.pathsep.join(dict.fromkeys(entries))
    compared = (name for name in offered if name not in imposed and not _SEARCH_PATH.fullmatch(name))
    return environ, sorted(name for name in compared if environ.get(name) != offered[name])


def scratch_folders(offered: Mapping[str, str]) -> list[str]:
    """Return the folders for temporary files, which may exist only on the command's machine."""
    return [offered[name] for name in _SCRATCH if name in offered]


def summary(left: Sequence[str], kept: Sequence[str]) -> str:
    """Return the line about the variables that stay behind, and those that differ on a host. Empty: there are none."""
    parts = []
    if left:
        parts.append(f"the hosts do not get {', '.join(left)}")
    if kept:
        parts.append(f"hosts keep their own {', '.join(kept)}")
    return f"{'; '.join(parts)}; --env=NAME sends this command's value" if parts else ""


def _named(environ: Mapping[str, str], patterns: Sequence[str]) -> set[str]:
    named = set()
    for pattern in filter(None, map(str.strip, patterns)):
        name, has_value, _ = pattern.partition("=")
        if has_value:
            raise UsageError(f"--env takes names, because all users can read a command line: export {name} instead")
        found = {name for name in environ if fnmatchcase(name, pattern)}
        if not found and not set(pattern) & set("*?["):
            raise UsageError(f"--env={pattern}: this variable is not set; export it")
        named |= found
    return named


def _is_setting(name: str, value: str) -> bool:
    if any(kind.fullmatch(name) for kind in (_OF_HOST, _OF_SET_UP, _NETWORK_DEVICE, _SEARCH_PATH)):
        return False
    return name not in _SCRATCH and not is_credential(name, value)


def _has_secret_form(value: str) -> bool:
    return not value.startswith(("/", "./")) and has_secret_form(value)  # a folder may be named like a token


def _looks_secret(name: str, value: str) -> bool:
    if _has_secret_form(value):
        return True
    if _NAMES_A_FILE.fullmatch(name):
        return False
    return bool(secret_values({name: value}) or (_SECRET.search(name) and not _IMPOSED.fullmatch(name)))
