"""Turn the errors of obstore and botocore into one line without secrets, and decide whether they may pass."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from rdzv.state.errors import Refused, Unreachable
from rendezvousd.common.redaction import secret_values
from rendezvousd.common.text import one_line

_PASSING = re.compile(
    r"status code: (5\d\d|408|429)|HTTP error|timed out|Could not connect|timeout on endpoint|Connection was closed"
    r"|\b(RequestTimeout|SlowDown|InternalError|ServiceUnavailable|Throttling)\b|Error retrieving metadata"
)
_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(?:Other\w*\(\s*)*(\w+)")
_CAUSE = re.compile(r'(?:message|error): "([\w :]{1,100})"|\b(TimedOut)\b')  # in the details after the first line


class NoSuchFile(Refused):
    """The store has replied with 404."""


class PastEnd(Refused):
    """The store has replied with 416, because the file has no byte of a range."""


class TimedOut(Unreachable):
    """The store has accepted a connection, but the request has not ended in time."""


@contextmanager
def translated() -> Iterator[None]:
    """Raise each error of this block as Unreachable if it may pass, and otherwise as Refused."""
    try:
        yield
    except Refused:
        raise
    except Exception as error:  # noqa: BLE001  obstore and the providers of credentials have no common base
        raise _refusal(error) from None


def _refusal(error: Exception) -> Refused:
    text = str(error)
    line = redacted(text, os.environ) or type(error).__name__
    if isinstance(error, FileNotFoundError):
        return NoSuchFile(line)
    if "status code: 416" in text:
        return PastEnd(line)
    if certificate := _CERTIFICATE.search(text):
        cure = "name its authority in AWS_CA_BUNDLE or SSL_CERT_FILE"
        return Refused(f"the store's certificate is not trusted ({certificate[1]}); {cure}")
    if "HTTP error" in line and (cause := _CAUSE.search(text)):
        line += f" ({cause[1] or cause[2]})"
    if re.search(r"/latest/api/token|/computeMetadata/|/metadata/identity/", line):
        line = f"no keys are set, and the instance gives none: {line}"
    if "kind: Timeout" in text and "Connect," not in text:
        return TimedOut(line)
    is_passing = _PASSING.search(text) and "builder error" not in text  # as for an endpoint that is no URL
    return Unreachable(line) if is_passing else Refused(line)


def redacted(text: str, environ: Mapping[str, str]) -> str:
    """Return one line of a store's error. Its URLs may have signatures, and the body of its reply may quote a token."""
    code = re.search(r"<Code>(\w{1,60})</Code>", text)
    line = re.split(r"[\n<{]", text, maxsplit=1)[0]
    line = re.sub(r"\?\S*|(?<=://)[^/\s]*@", "", line)
    for secret in secret_values(environ):
        line = line.replace(secret, "***")
    return one_line(line.rstrip(": ")[:400] + (f" ({code[1]})" if code else ""))
