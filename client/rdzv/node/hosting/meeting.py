"""Prepare a node for a job whose daemon moves. Nothing here imports gRPC."""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Callable, Iterator, Mapping, MutableMapping

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net import credentials
from rdzv.net.address import given_address_problem, local_address
from rdzv.net.arbiters import Arbiter, Etcd, Folder
from rdzv.net.endpoints import is_loopback
from rdzv.net.interfaces import host_address
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.hosting.host_rule import HostingError
from rdzv.node.hosting.hosting import SERVER_CERT, SERVER_KEY, lacks_certificate
from rdzv.node.hosting.moving import Meeting
from rdzv.node.hosting.own_daemon import NotServing
from rendezvousd.common import folder_repair, folder_tree

ETCD_TTL_S = 2  # etcd's minimum
LOOPBACK = "127.0.0.1"


def meet(options: NodeOptions, environ: MutableMapping[str, str] | None = None) -> Meeting:
    """Check the arbiter's files. With a folder, make the job's tree, and use its secret unless there is a token.
    Blocks. Raises HostingError, or NotServing if the same command may work later."""
    environ = os.environ if environ is None else environ
    arbiter, conf, may_host = options.arbiter, options.rdzv_conf, options.host_daemon != "never"
    assert arbiter is not None
    tree_id, warnings = "", list[str]()
    if isinstance(arbiter, Folder):
        ttl_s = conf.leader_ttl_s or folder_tree.default_ttl_s(arbiter.path)
        try:
            vouch = "" if conf.trusts_folder else "--rdzv-conf=trust_folder=1"
            folder_tree.prepare(arbiter.path, shared=options.has_peers, vouch=vouch)
            tree = folder_tree.tree_of(arbiter.path, options.run_id)
            if added := folder_repair.complete(tree, ttl_s):
                warnings.append(folder_repair.describe(tree, added))
            tree_id = _enter(arbiter.path, options.run_id, environ, warnings.append)
        except folder_tree.FolderError as error:
            raise (NotServing if error.is_passing else HostingError)(str(error)) from None
    else:
        ttl_s = max(ETCD_TTL_S, math.ceil(conf.leader_ttl_s or 0))
        for key, path in arbiter.access.items():
            if key != "user" and not os.access(path, os.R_OK):
                raise HostingError(f"{key} of etcd, {path}: no such file, or it cannot be read")
    address = _address(arbiter, options.local_addr)
    return Meeting(
        arbiter=arbiter,
        run_id=options.run_id,
        node_name=options.node_name,
        max_nodes=options.max_nodes,
        ttl_s=ttl_s,
        address=address,
        certified_name=_certified_name(address, environ) if may_host and environ.get(SERVER_CERT) else "",
        may_host=may_host and not lacks_certificate(environ),
        ports=conf.master_port_range,
        tree_id=tree_id,
        warnings=tuple(warnings),
    )


def _enter(folder: str, run_id: str, environ: MutableMapping[str, str], warn: Callable[[str], None]) -> str:
    """Make the job's tree, and return its id. Raises FolderError."""
    tree = folder_tree.tree_of(folder, run_id)
    if credentials.is_given(environ):
        folder_tree.make_secret(folder)
        return folder_tree.found(tree, lambda text: warn(f"{text}; they can read and damage this job's state"))
    secret = folder_tree.secret(folder, make=True, warn=warn)
    try:
        tree_id = folder_tree.found(tree)
    except folder_tree.StaysOpen as error:
        raise folder_tree.StaysOpen(f"{error}: {folder_tree.USE_TOKEN}") from None
    environ[credentials.TOKEN] = secret
    return tree_id


def _address(arbiter: Arbiter, given: str | None) -> str:
    """Return the address at which other nodes reach this host. A job of one node needs it too, for its spares and for
    rdzvctl. A folder has no route that would show it."""
    if given and not given_address_problem(given, ()):
        return given
    for member in arbiter.members if isinstance(arbiter, Etcd) else ():
        with suppress(OSError):
            if not is_loopback(found := local_address(member)):
                return found
    return host_address() or LOOPBACK


def _certified_name(address: str, environ: Mapping[str, str]) -> str:
    """Return a name of this host that the certificate of its daemon has. Raises HostingError."""
    from rendezvousd.common.tls_files import is_valid_for  # most clusters use no TLS

    cert, key = environ[SERVER_CERT], environ.get(SERVER_KEY, "")
    tried: dict[str, None] = {}
    for name in _own_names(address):
        try:
            if is_valid_for(name, cert, key):
                return name
        except OSError:
            log_swallowed()
            return address  # the daemon reports what is wrong with the files
        tried[name] = None
    raise HostingError(
        f"the certificate in {SERVER_CERT}={cert} has no name of this host ({', '.join(tried)}): "
        "add one to it, or give one of its names with --local-addr"
    )


def _own_names(address: str) -> Iterator[str]:
    yield address
    if is_loopback(address):
        yield "localhost"
    yield socket.gethostname()
    yield socket.getfqdn()  # last, because it may ask a name server
