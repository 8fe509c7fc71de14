"""Read or write a few keys of etcd. No connection stays open, so a healthy job costs etcd nothing for each node."""

from __future__ import annotations

import random
from typing import Any

import grpc

from rdzv.net.address import literal_endpoints
from rdzv.net.arbiters import Etcd
from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import Endpoint, grpc_target
from rendezvousd.common.calls import plain, serialize
from rendezvousd.common.text_files import read_text
from rendezvousd.etcd_pb import etcd_pb2 as pb

CALL_S = 1.0  # a healthy member answers in milliseconds, and another one may be healthy
_DENIED = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.INVALID_ARGUMENT)


class EtcdReader:
    """Its calls block."""

    def __init__(self, etcd: Etcd) -> None:
        self._etcd = etcd
        self._answered: Endpoint | None = None  # the address that is tried first
        self._token = ""

    def range(self, key: bytes, end: bytes = b"", *, limit: int = 0) -> dict[bytes, bytes]:
        """Return a key, or the keys up to `end`. Raises OSError with a text for users."""
        found = self._call("Range", pb.RangeRequest(key=key, range_end=end, limit=limit))
        return {kv.key: kv.value for kv in pb.RangeResponse.FromString(found).kvs}

    def put_while(self, key: bytes, other: bytes) -> None:
        """Make an empty key that disappears with the lease of another one, if that exists. Raises OSError."""
        for kv in pb.RangeResponse.FromString(self._call("Range", pb.RangeRequest(key=other))).kvs:
            self._call("Txn", pb.TxnRequest(success=[pb.RequestOp(put=pb.PutRequest(key=key, lease=kv.lease))]))

    def _call(self, method: str, request: Any) -> bytes:
        """Return the reply of the first member that answers at any of its addresses."""
        errors = {}
        targets = [(member, address) for member in self._etcd.members for address in literal_endpoints(member)]
        random.shuffle(targets)
        for member, address in sorted(targets, key=lambda it: it[1] != self._answered):
            try:
                with self._channel(member, address) as channel:
                    found = self._call_on(channel, method, request)
            except grpc.RpcError as error:
                errors[member] = _text(error)
            else:
                self._answered = address
                return found
        self._answered = None
        raise OSError("; ".join(f"etcd at {member}: {errors[member]}" for member in self._etcd.members))

    def _call_on(self, channel: Any, method: str, request: Any) -> bytes:
        call = channel.unary_unary(f"/etcdserverpb.KV/{method}", serialize)
        if self._etcd.user and not self._token:
            password = read_text(self._etcd.password_file).strip()
            ask = channel.unary_unary("/etcdserverpb.Auth/Authenticate", serialize, pb.AuthenticateResponse.FromString)
            self._token = ask(pb.AuthenticateRequest(name=self._etcd.user, password=password), timeout=3 * CALL_S).token
        try:
            found: bytes = call(request, timeout=CALL_S, metadata=[("token", self._token)] * bool(self._token))
        except grpc.RpcError as error:
            if error.code() in _DENIED:
                self._token = ""  # it may have expired
            raise
        return found

    def _channel(self, member: Endpoint, address: Endpoint) -> Any:
        etcd = self._etcd
        if not (etcd.ca or etcd.cert):
            return grpc.insecure_channel(grpc_target(address), options=OPTIONS)
        files = (read_text(path).encode() if path else None for path in (etcd.ca, etcd.key, etcd.cert))
        options = (*OPTIONS, ("grpc.ssl_target_name_override", str(member)))  # the certificate has the name
        return grpc.secure_channel(grpc_target(address), grpc.ssl_channel_credentials(*files), options=options)


def _text(error: Any) -> str:
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return "another server answers there, or an etcd without the v3 API"
    return plain(error)
