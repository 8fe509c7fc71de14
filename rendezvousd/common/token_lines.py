"""The lines of a token file. Daemons and clients read them in the same way.

A file has one token on each line, `name:roles:jobs:secret`. Blanks around a field do not count. Roles are node,
operator and reader, separated by commas. `jobs` is one pattern for run ids, as in a shell. In place of a secret, a line
may name client certificates: by a pattern for their URI, such as spiffe://example.org/trainers/*, or by their common
name, cn=NAME.

The daemon of a single job also accepts a file with the secret alone, which has all roles for this job.

A secret that we make ends with `_tls_` and the digest of its daemon's certificate. Its clients accept no other one.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from dataclasses import dataclass

VERSION = 2  # of a file whose secrets have digests. Others have version 1, also without a header
ROLES = ("node", "operator", "reader")
WORKER = "worker"  # the role of derived tokens, and their first part
SECRET_MIN = 16  # characters
URI, COMMON_NAME = "://", "cn="  # what a line has that names certificates

_HEADER = re.compile(r"^# rendezvousd tokens, version (\d+)\s*$", re.MULTILINE)
_DIGEST = re.compile(r"_tls_([0-9a-f]{64})$")
_BEFORE_SECRET = re.compile(r"[^:]+:(?:node|operator|reader|,|\s)+:[^:]+:")  # a name or a pattern may contain a #

_SET = re.compile(r"\[[^]]+\]")  # of characters, in a pattern
_SEVERAL = re.compile(r"""[,;|]|\*\s|\s\*|^["']|^\s+$""")  # a list of patterns, one in quotes, or none


@dataclass(frozen=True, slots=True)
class Token:
    name: str  # for the log
    roles: frozenset[str]
    jobs: str
    secret: str = ""
    certificate: str = ""  # pattern for a URI, or cn=NAME; then there is no secret
    blanks: str = ""  # before the last field


def digest_in(secret: str) -> str:
    """Return the digest of the certificate that a secret names. Empty: it names none."""
    return found[1] if (found := _DIGEST.search(secret)) else ""


def with_digest(secret: str, digest: str) -> str:
    """Return the secret with this digest in place of its own. Empty: with none."""
    return _DIGEST.sub("", secret) + (f"_tls_{digest}" if digest else "")


def key_id(secret: str) -> str:
    """Return the middle part of a worker's token. It names the secret without revealing it."""
    return hashlib.sha256(b"id" + secret.encode()).hexdigest()[:16]


def worker_proof(secret: str, run_id: str) -> str:
    """Return the last part of a worker's token. The launcher derives it, and the daemon checks it."""
    return hmac.new(secret.encode(), b"worker " + run_id.encode(), hashlib.sha256).hexdigest()


def has_header(text: str) -> bool:
    """Return whether the file states its version. Raises ValueError if it is an unknown one."""
    found = _HEADER.search(text)
    if found and not 1 <= int(found[1]) <= VERSION:
        raise ValueError(f"its version is {found[1]}, and this program reads version {VERSION}: upgrade rendezvousd")
    return found is not None


def with_header(lines: list[str]) -> list[str]:
    """Return the lines of a file, after a header with the lowest version that they allow."""
    version = VERSION if any(digest_in(it[-1]) for it in map(fields_of, lines) if it) else 1
    return [f"# rendezvousd tokens, version {version}", *(line for line in lines if not _HEADER.match(line))]


def fields_of(line: str) -> list[str]:
    """Return the fields of a line without its comment: none, a secret alone, or name, roles, jobs and secret."""
    return [field.strip() or field for field in _as_written(line)]


def _as_written(line: str) -> list[str]:
    line = line.strip()
    if not line or line.startswith("#"):
        return []
    at = found.end() if (found := _BEFORE_SECRET.match(line)) else 0
    comment = r"\s#(?:\s|$)" if line[at:].lstrip().startswith(COMMON_NAME) else r"\s#"  # "cn=Team #1" is a name
    return (line[:at] + re.split(comment, line[at:])[0].rstrip()).split(":", 3)


def names_certificates(secret: str) -> bool:
    """Return whether the last field of a line names certificates in place of a secret."""
    return URI in secret or secret.startswith(COMMON_NAME)


def parse(text: str, *, one_job: bool = False) -> tuple[Token, ...]:
    """Return the tokens of a file. Empty lines and comments (#) are ignored. `one_job`: the daemon serves a single job,
    and a line may be a secret alone. Raises ValueError, without a secret in its text."""
    has_header(text)
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        if not (fields := fields_of(line)):
            continue
        if one_job and len(fields) == 1:
            fields = ["owner", ",".join(ROLES), "*", *fields]
        if len(fields) != 4 or not all(fields) or (":" in fields[-1] and not names_certificates(fields[-1])):
            raise ValueError(f"line {number}: expected name:roles:jobs:secret")
        name, roles, jobs, secret = fields
        named = frozenset(role.strip() for role in roles.split(","))
        if unknown := named - set(ROLES):
            raise ValueError(f"line {number}: role {min(unknown)}: expected {', '.join(ROLES)}, separated by commas")
        blanks = _as_written(line)[-1].removesuffix(secret)
        if names_certificates(secret):
            found.append(Token(name, named, jobs, certificate=secret, blanks=blanks))
            continue
        if len(blanks + secret) < SECRET_MIN:
            raise ValueError(f"line {number}: the secret is too short: expected at least {SECRET_MIN} characters")
        found.append(Token(name, named, jobs, secret, blanks=blanks))
    return tuple(found)


def pattern_problem(jobs: str) -> str:
    """Return why a pattern does not open the jobs that its author means. Empty: it does."""
    if not _SEVERAL.search(_SET.sub("x", jobs)):
        return ""
    return f"{jobs!r} is read as one pattern, with each of its characters: give each pattern its own token"


def useless_lines(text: str) -> list[str]:
    """Return a warning for each line of a valid file that can open no job. None has a secret in its text."""
    problems: dict[int, str] = {}
    used: dict[str, int] = {}  # the line that counts, by its last field
    for number, fields in enumerate(map(fields_of, text.splitlines()), 1):
        if len(fields) != 4:
            continue
        _, _, jobs, secret = fields
        if problem := pattern_problem(jobs):
            problems[number] = problem
        if names_certificates(secret):
            if used.setdefault(secret, number) != number:
                problems[number] = f"line {used[secret]} names the same certificates, and the first one counts"
            continue
        if not (secret.isascii() and secret.isprintable()):
            problems[number] = "clients send only secrets of printable ASCII characters"
        if secret in used:
            problems[used[secret]] = f"line {number} has the same secret, and the last one counts"
        used[secret] = number
    return [f"line {number} opens no job: {problem}" for number, problem in sorted(problems.items())]
