"""Prepare a node for a job whose daemon moves. Nothing here imports gRPC."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import MutableMapping

from rdzv.cli.rdzv_conf import RdzvConf
from rdzv.hosting.host_rule import CannotHost
from rdzv.hosting.hosting import SERVER_CERT
from rdzv.hosting.moving import Meeting
from rdzv.net import credentials
from rdzv.net.address import given_address_problem, local_address
from rdzv.net.arbiters import Arbiter, Etcd, Folder
from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.interfaces import host_address
from rendezvousd import folder_tree

ETCD_TTL_S = 2  # etcd's minimum
ASK_S = 1.0
ETCD_START_S = 3.0  # launch scripts start etcd and the launchers together
LOOPBACK = "127.0.0.1"


def meet(
    arbiter: Arbiter,
    conf: RdzvConf,
    *,
    run_id: str,
    node_name: str,
    max_nodes: int,
    local_addr: str | None,
    may_host: bool,
    environ: MutableMapping[str, str] = os.environ,
) -> Meeting:
    """Check the arbiter's files. With a folder, make the job's tree, and use its secret unless there is a token.
    Blocks. Raises CannotHost."""
    if isinstance(arbiter, Folder):
        ttl_s = conf.leader_ttl_s or folder_tree.default_ttl_s(arbiter.path)
        try:
            vouch = "" if conf.trusts_folder else "--rdzv-conf=trust_folder=1"
            folder_tree.prepare(arbiter.path, shared=max_nodes > 1, vouch=vouch)
            secret = folder_tree.secret(arbiter.path, make=True)
            folder_tree.found(folder_tree.tree_of(arbiter.path, run_id))
        except folder_tree.FolderError as error:
            raise CannotHost(str(error)) from None
        if not credentials.is_given(environ):
            environ[credentials.TOKEN] = secret
    else:
        ttl_s = max(ETCD_TTL_S, math.ceil(conf.leader_ttl_s or 0))
        for key, path in arbiter.access.items():
            if key != "user" and not os.access(path, os.R_OK):
                raise CannotHost(f"{key} of etcd, {path}: no such file, or it cannot be read")
    return Meeting(
        arbiter=arbiter,
        run_id=run_id,
        node_name=node_name,
        max_nodes=max_nodes,
        ttl_s=ttl_s,
        address=_address(arbiter, local_addr, is_alone=max_nodes == 1),
        # without a certificate, its own daemon would have no TLS
        may_host=may_host and (bool(environ.get(SERVER_CERT)) or not credentials.uses_tls(environ)),
        ports=conf.master_port_range,
    )


def _address(arbiter: Arbiter, given: str | None, *, is_alone: bool) -> str:
    """Return the address at which other nodes reach this host. A folder has no route that would show it."""
    if given and not given_address_problem(given, ()):
        return given
    for member in arbiter.members if isinstance(arbiter, Etcd) else ():
        with contextlib.suppress(OSError):
            if not is_loopback(found := local_address(member)):
                return found
    return LOOPBACK if is_alone else host_address() or LOOPBACK


def is_etcd(etcd: Etcd) -> bool:
    """Return whether an etcd answers at the endpoint of torchrun's etcd backends. A daemon may run there instead, or
    none yet. Blocks."""
    give_up_at = time.monotonic() + ETCD_START_S
    while True:
        replies = {_replies_as_etcd(etcd, member) for member in etcd.members}
        if replies != {None}:
            return True in replies
        if time.monotonic() >= give_up_at:
            return bool(etcd.ca or etcd.cert)
        time.sleep(ASK_S / 5)


def _replies_as_etcd(etcd: Etcd, member: Endpoint) -> bool | None:
    """Return None if nothing listens there."""
    import http.client  # few launchers get here
    import socket
    import ssl

    try:
        connection = socket.create_connection((member.host, member.port), timeout=ASK_S)
    except OSError:
        return None
    try:
        if etcd.ca or etcd.cert:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # later connections check it
            if etcd.cert:
                context.load_cert_chain(etcd.cert, etcd.key)
            connection = context.wrap_socket(connection, server_hostname=member.host)
        connection.settimeout(3 * ASK_S)
        connection.sendall(f"GET /version HTTP/1.1\r\nHost: {member}\r\nConnection: close\r\n\r\n".encode())
        with http.client.HTTPResponse(connection) as reply:
            reply.begin()
            return b"etcdserver" in reply.read(1024)
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()
