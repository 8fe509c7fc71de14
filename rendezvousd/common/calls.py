"""What all gRPC calls of the daemon and its clients share: the names on the wire, and errors as texts for people."""

from __future__ import annotations

import re
from typing import Any

RENDEZVOUS = "rendezvousd.v1.Rendezvous"
OPERATOR = "rendezvousd.v1.Operator"
STORE = "rendezvousd.v1.Store"
JOIN = f"/{RENDEZVOUS}/Join"
GET_DAEMON = f"/{RENDEZVOUS}/GetDaemon"
CLAIM_REPORT = f"/{RENDEZVOUS}/ClaimReport"
SEND_LOGS = f"/{RENDEZVOUS}/SendLogs"
SEND_PROFILE = f"/{RENDEZVOUS}/SendProfile"
PROFILE_MAX_S = 60  # that GetProfile samples
PROFILE_REPLY_S = 15.0  # the daemon waits this much longer for the nodes
REPORT_AFTER_S = 300.0  # a shorter job leaves no report, because its user is still at the console
NO_LIMIT_MS = 2**32 - 1  # see JobWork.store_kept_ms

# Trailing metadata with the name of the refusal. Some refusals share a code (a lost store, a value that is not a
# number), and programs should not parse the text.
REFUSAL_KEY = "refusal"
POSITION_KEY = "store-position"  # trailing metadata: see Scope.position


def serialize(message: Any) -> bytes:
    """Return the bytes of a message of any type, as the serializer of a stub or a handler."""
    data: bytes = message.SerializeToString()
    return data


def trailing(call: Any, key: str) -> str:
    """Return a value of the trailing metadata of a call or its error; empty: it has none."""
    return next((str(value) for name, value in call.trailing_metadata() or () if name == key), "")


def whole_text(error: Any) -> str:
    """Return the details of a gRPC error, or else its code in words."""
    return str(error.details() or error.code().name.lower().replace("_", " "))


def plain(error: Any) -> str:
    """Return the text of a gRPC error without the parts that only gRPC's developers need."""
    text = whole_text(error)
    if error.code().name == "DEADLINE_EXCEEDED" and "Deadline Exceeded" in text:
        return "no answer in time"
    return connection_error(text) or text


def connection_error(details: str) -> str | None:
    """Return the kernel's error from gRPC's text about a failed connection, which lists all of its attempts:
    "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:29400: ...: Connection refused (111)".
    None: the text is about something else."""
    return re.sub(r" \(\d+\)$", "", details.rstrip(". ")).rpartition(": ")[2] if "last error" in details else None
