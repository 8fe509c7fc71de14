"""Remove passwords and tokens from text that leaves a job: events, pages, reports and the file of `diagnose`. Pure."""

from __future__ import annotations

import re
import shlex
import string
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

HIDDEN = "[removed]"
SECRET_MIN = 8  # characters; a shorter value would also match ordinary words
KEY_MIN = 16  # the same for a variable such as SORT_KEY, which may be no secret
EXAMINED_MAX = 256  # characters of a value

# A page of a large job has a hundred thousand texts, and hardly any has one of these.
_MAY_HAVE_SECRET = re.compile(r"[=:/_-]|AKIA|(?i:bearer|basic) ")
# Each pattern keeps its first group.
_PATTERNS = (
    re.compile(r"(://)[^/\s]+(?=@)"),  # user and password of an address
    re.compile(r"(\b(?i:bearer) |\b(?i:basic) (?![a-z]+\b))[\w.~+/=-]{8,}"),
    re.compile(r"""(?i)([?&](?:sig|key|[\w-]{0,20}signature)=)[^\s"'&]+"""),
    re.compile(r"""(hooks\.slack\.com/|/api/webhooks/|webhook\.office\.com/)[^\s"']+"""),
    # The name of a script or a folder may begin as a token does, but consists of short words.
    re.compile(
        r"()\b(?<! -m )(?:(?:hf|gh[a-z])_(?=[^\W_]{12})|github_pat_|glpat-|AKIA"
        r"|sk-(?!(?:(?:[A-Z]?[a-z]{1,15}\d{0,4}|\d{1,8}[a-z]?)[-_]){1,12}(?:[a-z]{1,15}\d{0,4}|\d{1,8}[a-z]?)(?![\w-])))"
        r"(?![\w-]{0,80}\.(?:py|sh)\b)[\w-]{12,}"
    ),
    re.compile(r"(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----)[^-]+"),
)
# A name before its value: in an assignment, or as an option that may be an item of a list.
_NAME = re.compile(r"""(?<![\w-])(?:([\w-]+)["']?\s*[=:]\s*|(--[\w.-]{1,80})(?:["'],)? (?!["']?-))["']?""")
_ASSIGNED_VALUE = re.compile(r"""[^\s"',;]+""")
_OPTION_VALUE = re.compile(r"""[^\s"']+""")

# These apply to names in lower case, with underscores between their words.
_TOPIC = re.compile(r"token|secret|pass|pwd|credential|key|wandb|sas|webhook|connection")
_PLACE = re.compile(r"_(?:file|path|dir)$")
_ALWAYS = re.compile(
    r"secret|passw(?:or)?d|passphrase|credential|connection_string|webhook|(?:^|_)sas(?:_|$)|._pwd$"
    r"|(?:api|access|account|private|auth|license|encryption|signing|wandb|comet|neptune|openai|hf|hub)_?key"
    r"|(?:^|_)(?:api|access|auth|hf|hub)_?tokens?(?:_|$)"
)
_PASS = re.compile(r"(?:._|^db|^pg)pass$")
_PASS_OF_TRAINING = re.compile(
    r"(?:^|_)(?:forward|backward|first|second|single|one|two|multi|num|per|low|high|band)_pass$"
)
_TOKEN = re.compile(r"token_?(?:\d*|value|str|string)$|(?:github|gitlab|gh|slack|bot|session)_token_")
_TOKEN_OF_TEXT = re.compile(
    r"(?:^|_)(?:eos|bos|eod|eot|pad|unk|mask|sep|cls|start|end|stop|special|image|patch|per"
    r"|placeholder|initializer)_token"
)
_COUNT_OF_TOKENS = re.compile(r"(?:^|_)(?:max|min|num|n|total)_(?:\w+_)?token")
_PROSE_BEFORE_TOKEN = re.compile(r"(?i)\b(?:unknown|unexpected|illegal|special|next|last|first) $")  # of a parser
_OF_SERVICE = re.compile(r"(?:^|_)(?:github|gitlab|gh|slack|bot|session)_(?:token|pat$)|^(?:db_?|pg)pass$")
_MAYBE = re.compile(r"token(?!i[sz])|key$|^use_wandb$")

_OF_A_WORD = string.ascii_letters + string.digits + string.punctuation
_NO_SECRET = re.compile(r"(?i:true|false|none|null)\W*|\S+\.py|<\S*>|\[[A-Za-z_]{1,16}\d{0,4}\]\W*")
_QUANTITY = re.compile(r"-?\d{1,5}(?:\.\d+)?[kKMBT]?")
# Unlike `eval_loss` or `10000000000`, a key has a long run without a separator, or many digits among its letters.
_RANDOM = re.compile(r"(?=.{16})(?=.*[A-Za-z])(?:.*[^\W_]{16}|(?:\D*\d){6})")


def secret_values(environ: Mapping[str, str]) -> list[str]:
    """Return the values of the variables whose names suggest a secret. The longest is first: it may contain another."""
    found = {value.strip() for name, value in environ.items() if _is_secret_variable(name, value.strip())}
    return sorted(found, key=len, reverse=True)


def has_secret_form(value: str) -> bool:
    """Return whether a value is a secret under any name."""
    return any(pattern.search(value) for pattern in _PATTERNS)


def is_credential(name: str, value: str) -> bool:
    """Return whether a variable is a secret beyond doubt, unlike LABEL_KEY=fine and RUN=sk-learn-baseline."""
    name = name.lower()
    is_random = bool(_RANDOM.match(value[:EXAMINED_MAX]))
    if has_secret_form(value) and (is_random or "://" in value or "PRIVATE KEY" in value):
        return True
    is_known = (_ALWAYS.search(name) or _OF_SERVICE.search(name)) and not _PLACE.search(name)
    return bool(is_known or (_is_secret(name, value) and is_random))


def _is_secret_variable(name: str, value: str) -> bool:
    is_key = name.upper().endswith("KEY") and len(value) >= KEY_MIN
    return is_key or (len(value) >= SECRET_MIN and _is_secret(name, value))


def _is_secret(name: str, value: str) -> bool:
    """Return whether a variable, an option or a field with this name and value probably is a secret."""
    name = re.sub(r"[.-]", "_", name.lower()).strip("_")
    if _PLACE.search(name) or _NO_SECRET.fullmatch(value):
        return False
    if _ALWAYS.search(name) or (_PASS.search(name) and not _PASS_OF_TRAINING.search(name)):
        return True
    if _TOKEN_OF_TEXT.search(name):
        return False
    if _TOKEN.search(name):
        return not (_QUANTITY.fullmatch(value) or (_COUNT_OF_TOKENS.search(name) and value.rstrip(").").isdigit()))
    return bool(_MAYBE.search(name) and _RANDOM.match(value))


def _without_forms(text: str) -> str:
    """Return the text without the secrets that their form or their name shows."""
    if not _MAY_HAVE_SECRET.search(text):
        return text
    for pattern in _PATTERNS:
        text = pattern.sub(rf"\g<1>{HIDDEN}", text)
    kept = []
    kept_until = 0
    for found in _NAME.finditer(text):
        name = found[1] or found[2]
        if found.start() < kept_until or not _TOPIC.search(name.lower()):
            continue
        value = (_ASSIGNED_VALUE if found[1] else _OPTION_VALUE).match(text, found.end())
        if value is None:
            continue
        examined = value[0][:EXAMINED_MAX]
        is_prose = name == "token" and _PROSE_BEFORE_TOKEN.search(text, max(0, found.start() - 12), found.start())
        if _is_secret(name, examined) and not (is_prose and len(examined) < KEY_MIN):
            kept.append(text[kept_until : value.start()])
            kept_until = value.end()
    return HIDDEN.join([*kept, text[kept_until:]])


def without_values(text: str, secrets: Sequence[str]) -> str:
    """Return the text without these results of `secret_values`."""
    for secret in secrets:
        text = text.replace(secret, HIDDEN)
    return text


def without_divided_secret(text: str, secrets: Sequence[str]) -> str:
    """Return a text that has lost its end, without what may be the beginning of a secret."""
    text = text[:-EXAMINED_MAX] + text[-EXAMINED_MAX:].rstrip(_OF_A_WORD)
    begun = (count for secret in secrets for count in range(1, len(secret) + 1) if text.endswith(secret[:count]))
    return text[: len(text) - max(begun, default=0)]


def command_text(words: Sequence[str], secrets: Sequence[str]) -> str:
    """Return a command line for people. A word ends where a secret begins, because a secret may have blanks."""
    shown = []
    for word, (head, *others) in _around_secrets(words, secrets):
        shown.append(head + HIDDEN if others else shlex.quote(word))
    return " ".join(shown)


def command_secrets(words: Sequence[str]) -> list[str]:
    """Return the secrets in a command line that are long enough to be searched for in other text."""
    found: list[str] = []
    for word, parts in _around_secrets(words, ()):
        if len(parts) > 1 and (match := re.fullmatch("(.+?)".join(map(re.escape, parts)), word, re.DOTALL)):
            found += [*match.groups(), word[len(parts[0]) :]]
    return [secret for secret in dict.fromkeys(found) if len(secret) >= SECRET_MIN]


def _around_secrets(words: Sequence[str], secrets: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each word of a command line with its parts before, between and after its secrets."""
    for before, word in zip(("", *words), words, strict=False):
        option = f" {before} " if re.fullmatch(r"-[\w.-]+", before) else ""
        yield word, without_secrets(option + word, secrets).removeprefix(option).split(HIDDEN)


def without_secrets(value: Any, secrets: Sequence[str] = (), keep: Sequence[str] = ()) -> Any:
    """Return a text or a JSON value without `secrets`, and without anything that looks like a password or a token.
    `keep`: the keys whose values stay as they are."""
    if isinstance(value, str):
        return _without_forms(without_values(value, secrets))
    if isinstance(value, list | tuple):
        return [without_secrets(item, secrets, keep) for item in value]
    if isinstance(value, dict):
        return {key: item if key in keep else without_secrets(item, secrets, keep) for key, item in value.items()}
    return value
