"""The meaning of etcd's errors: whether the request was executed, whether a retry can help, and a text for people."""

from __future__ import annotations

import enum

import grpc

from rendezvousd.common.calls import connection_error


class EtcdTrouble(enum.Enum):
    """What is wrong with etcd. Each value completes "etcd ..."."""

    UNREACHABLE = "cannot be reached"
    SLOW = "answers too slowly"
    CHANGING_LEADER = "is changing its leader"
    LEARNER = "was asked at a learner, which serves no clients until it is promoted"
    NO_QUORUM = "has no quorum"
    OUT_OF_SPACE = "is out of space"
    PASSWORD = "refuses the user name or password"
    DENIED = "denies permission"
    BROKEN = "fails"
    MISUSED = "does not accept the request"


class EtcdError(Exception):
    """A call failed. `passing`: a retry may help, later or after etcd was repaired."""

    def __init__(self, trouble: EtcdTrouble, text: str) -> None:
        super().__init__(f"etcd {trouble.value}: {text}")
        self.trouble = trouble
        self.text = text

    @property
    def passing(self) -> bool:
        return self.trouble is not EtcdTrouble.MISUSED


class EtcdUnknown(EtcdError):
    """It is unknown whether the request was executed or still will be. Read the state before a retry."""


class EtcdClosed(EtcdUnknown):
    """The client is closed."""

    def __init__(self) -> None:
        super().__init__(EtcdTrouble.BROKEN, "the connections to it were closed by this daemon")

    @property
    def passing(self) -> bool:
        return False


class EtcdRefused(EtcdError):
    """The request was not executed and will not be."""


class EtcdCompacted(Exception):
    """The requested revision is no longer available. List the keys again, and continue from there."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"etcd has no history before revision {revision}")
        self.revision = revision


# Texts that come with several status codes, or with one that is too general.
_BY_TEXT: tuple[tuple[str, type[EtcdError], EtcdTrouble], ...] = (
    # refused before the request is read, because of the `hasleader` of every call (see EtcdClient)
    ("no leader", EtcdRefused, EtcdTrouble.CHANGING_LEADER),
    ("not supported for learner", EtcdRefused, EtcdTrouble.LEARNER),
    ("leader changed", EtcdUnknown, EtcdTrouble.CHANGING_LEADER),
    ("previous leader failure", EtcdUnknown, EtcdTrouble.CHANGING_LEADER),
    ("database space exceeded", EtcdRefused, EtcdTrouble.OUT_OF_SPACE),
    ("message larger than max", EtcdRefused, EtcdTrouble.MISUSED),
    ("too many requests", EtcdRefused, EtcdTrouble.SLOW),
    ("request timed out", EtcdUnknown, EtcdTrouble.SLOW),
    # a member that hangs while its host still accepts connections
    ("before receiving SETTINGS", EtcdUnknown, EtcdTrouble.SLOW),
    ("ping timeout", EtcdUnknown, EtcdTrouble.SLOW),
    ("invalid user ID or password", EtcdRefused, EtcdTrouble.PASSWORD),
    ("user name is empty", EtcdRefused, EtcdTrouble.PASSWORD),
    ("invalid auth token", EtcdRefused, EtcdTrouble.PASSWORD),
    ("revision of auth store is old", EtcdRefused, EtcdTrouble.PASSWORD),
    ("permission denied", EtcdRefused, EtcdTrouble.DENIED),
)
_BY_CODE: dict[grpc.StatusCode, tuple[type[EtcdError], EtcdTrouble]] = {
    grpc.StatusCode.UNAVAILABLE: (EtcdUnknown, EtcdTrouble.UNREACHABLE),
    grpc.StatusCode.DEADLINE_EXCEEDED: (EtcdUnknown, EtcdTrouble.SLOW),
    grpc.StatusCode.RESOURCE_EXHAUSTED: (EtcdRefused, EtcdTrouble.SLOW),
    grpc.StatusCode.UNAUTHENTICATED: (EtcdRefused, EtcdTrouble.PASSWORD),
    grpc.StatusCode.PERMISSION_DENIED: (EtcdRefused, EtcdTrouble.DENIED),
    grpc.StatusCode.INVALID_ARGUMENT: (EtcdRefused, EtcdTrouble.MISUSED),
    grpc.StatusCode.FAILED_PRECONDITION: (EtcdRefused, EtcdTrouble.MISUSED),
    grpc.StatusCode.NOT_FOUND: (EtcdRefused, EtcdTrouble.MISUSED),
    grpc.StatusCode.UNIMPLEMENTED: (EtcdRefused, EtcdTrouble.MISUSED),
}
NOSPACE = "it has raised its alarm NOSPACE: run etcdctl compact, defrag and alarm disarm"
_WRONG_NAME = "etcd's certificate is not for the name or address in --etcd-endpoints"
_NO_TLS = "etcd ended the TLS handshake: if this port does not use TLS, leave out --etcd-ca, --etcd-cert and --etcd-key"
_CLIENT = "etcd refuses this daemon's certificate, or asks for one: --etcd-cert and --etcd-key"
# A token is valid for one process of etcd and for 300 s. A change of users makes it invalid.
_STALE_TOKEN = ("invalid auth token", "user name is empty", "revision of auth store is old")
# gRPC's texts for failed connections, and what they mean for the operator. The first match applies.
_CONNECTING: tuple[tuple[str, str], ...] = (
    ("Hostname Verification Check failed", _WRONG_NAME),
    ("not in peer certificate", _WRONG_NAME),  # older grpcio
    ("certificate has expired", "etcd's certificate, or that of its CA, has expired"),
    ("certificate is not yet valid", "etcd's certificate is not valid yet: compare the clocks"),
    ("CERTIFICATE_VERIFY_FAILED", "etcd's certificate is not signed by the CA in --etcd-ca"),
    ("Handshake read failed", _NO_TLS),
    ("WRONG_VERSION_NUMBER", _NO_TLS),
    ("ALERT_CERTIFICATE_EXPIRED", "etcd refuses the certificate of --etcd-cert: it has expired"),
    *((alert, _CLIENT) for alert in ("BAD_CERTIFICATE", "UNKNOWN_CA", "CERTIFICATE_REQUIRED", "CERTIFICATE_UNKNOWN")),
    ("TSI_DATA_CORRUPTED", _CLIENT),  # with TLS 1.3, etcd refuses it after the handshake
    (
        "Failed to create security handshaker",
        "the files of --etcd-ca, --etcd-cert and --etcd-key are not all PEM, or the key is not the certificate's",
    ),
    ("TSI_", "the TLS handshake failed"),
    ("Socket closed", "etcd closed the connection at once: if this port uses TLS, set --etcd-ca"),
)
# Longer texts of gRPC contain all inner errors.
_TEXT_MAX = 200


def classify(code: grpc.StatusCode, details: str) -> EtcdError:
    """Return the error for a failed call. It is EtcdUnknown unless the result is certain."""
    text = _readable(details) or code.name.lower().replace("_", " ")
    for part, kind, trouble in _BY_TEXT:
        if part in details:
            return kind(trouble, f"{text}; {NOSPACE}" if trouble is EtcdTrouble.OUT_OF_SPACE else text)
    kind, trouble = _BY_CODE.get(code, (EtcdUnknown, EtcdTrouble.BROKEN))
    return kind(trouble, text)


def _readable(details: str) -> str:
    """Return the text of etcd or gRPC for people. The reason for a missing connection comes first."""
    if (reason := connection_error(details)) is None:
        return details.removeprefix("etcdserver: ")[:_TEXT_MAX]
    words = next((words for part, words in _CONNECTING if part in details), "")
    # the end of the text has the most information
    return f"{words} ({reason.rpartition('OPENSSL_internal:')[2][:_TEXT_MAX]})" if words else reason[:_TEXT_MAX]


def stale_token(code: grpc.StatusCode, details: str) -> bool:
    """Return whether a new token may help."""
    return code is grpc.StatusCode.UNAUTHENTICATED or any(part in details for part in _STALE_TOKEN)


def lease_ended(error: EtcdError) -> bool:
    """Return whether a request failed because its lease had expired."""
    return "lease not found" in error.text


def compacted(details: str) -> bool:
    """Return whether a read failed because its revision is no longer available."""
    return "has been compacted" in details
