"""Remove passwords and tokens from text that leaves a job: events, reports and the file of `diagnose`. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

HIDDEN = "[removed]"
SECRET_MIN = 8  # characters; a shorter value would also match ordinary words
KEY_MIN = 16  # the same for a variable such as SORT_KEY, which may be no secret

# A tokenizer, its special tokens, a number of tokens and the path of a token file are no secrets.
_TOKEN = r"""(?<!\b(?:eos|bos|pad|unk)[_-])token(?!i[sz]|[_-](?:file|len|length)\b|s\w*["']?\s*[=:]\s*\d+\b)"""
_WORD = rf"(?:{_TOKEN}|secret|password|passwd|credential|(?:api|access|account)[_-]?key)"
# Each pattern keeps its first group.
_PATTERNS = (
    re.compile(r"(://)[^/\s]+(?=@)"),  # user and password of an address
    re.compile(r"(?i)(\b(?:bearer|basic) )[\w.~+/=-]{8,}"),
    re.compile(rf"""(?i)({_WORD}\w*["']?\s*[=:]\s*["']?)[^\s"',;]+"""),
    re.compile(rf"""(?i)(--[\w-]{{0,40}}{_WORD}(?:["'],)? ["']?)[^\s"'-][^\s"']*"""),  # an option and its value
    re.compile(r"""(?i)([?&](?:sig|key|[\w-]{0,20}signature)=)[^\s"'&]+"""),
    re.compile(r"""(hooks\.slack\.com/|/api/webhooks/|webhook\.office\.com/)[^\s"']+"""),
    re.compile(r"()\b(?:hf_|gh[a-z]_|github_pat_|glpat-|sk-|AKIA)[\w-]{12,}"),
)
_SECRET_NAME = re.compile(
    r"(SECRET|TOKEN|PASSWORD|PASSWD|SAS|CREDENTIALS?|CONNECTION_STRING|WEBHOOK|(API|ACCESS|ACCOUNT)_?KEY)(?![A-Z])"
)
_PLACES = ("_FILE", "_PATH", "_DIR")


def secret_values(environ: Mapping[str, str]) -> list[str]:
    """Return the values of the variables whose names suggest a secret. The longest is first: it may contain another."""
    found = {value.strip() for name, value in environ.items() if _is_secret(name.upper(), value.strip())}
    return sorted(found, key=len, reverse=True)


def _is_secret(name: str, value: str) -> bool:
    if name.endswith(_PLACES):
        return False
    if _SECRET_NAME.search(name):
        return len(value) >= SECRET_MIN
    return name.endswith("KEY") and len(value) >= KEY_MIN


def without_values(text: str, secrets: Sequence[str]) -> str:
    """Return the text without these results of `secret_values`."""
    for secret in secrets:
        text = text.replace(secret, HIDDEN)
    return text


def without_secrets(value: Any, secrets: Sequence[str] = ()) -> Any:
    """Return a text or a JSON value without `secrets`, and without anything that looks like a password or a token."""
    if isinstance(value, str):
        value = without_values(value, secrets)
        for pattern in _PATTERNS:
            value = pattern.sub(rf"\g<1>{HIDDEN}", value)
        return value
    if isinstance(value, list | tuple):
        return [without_secrets(item, secrets) for item in value]
    if isinstance(value, dict):
        return {key: without_secrets(item, secrets) for key, item in value.items()}
    return value
