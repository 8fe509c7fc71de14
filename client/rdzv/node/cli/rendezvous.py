"""Where the nodes of a job meet, according to the options."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace

from rdzv.net.arbiters import ETCD_PORT, Etcd, Folder, etcd, parse_place
from rdzv.net.endpoints import DEFAULT_PORT, Endpoint, is_loopback, parse_endpoint
from rdzv.node.cli.arguments import CommandLine, GivenText, UsageError
from rdzv.node.cli.node_options import Described
from rdzv.node.cli.rdzv_conf import ETCD_FILES
from rdzv.node.cli.several_addresses import one_address
from rdzv.node.cli.values import quoting
from rdzv.node.schedulers import slurm
from rdzv.node.schedulers.allocation import scheduler_job
from rendezvousd.common.values import whole

ETCD_BACKENDS = ("etcd", "etcd-v2")
NO_RUN_ID = "none"  # torchrun's default, for its lines that name an arbiter
MASTER = Endpoint("127.0.0.1", 29500)  # torchrun's defaults of --master-addr and --master-port


def with_place(options: Described, line: CommandLine, environ: Mapping[str, str], notes: list[str]) -> Described:
    """Return the options with the place where the nodes meet. Without one, the node is standalone."""
    least, most, conf = options.min_nodes, options.max_nodes, options.rdzv_conf
    endpoints = line.text("rdzv_endpoint")
    if line.flag("standalone"):
        if least > 1:
            line.given["nnodes"].refuse("--standalone is for one node; leave it out, and give --rdzv-endpoint")
        if most > 1:
            notes.append(f"--standalone is for one node: the maximum of --nnodes={least}:{most} has no effect")
        if endpoints:
            notes.append(f"{line.given['rdzv_endpoint'].source} has no effect: --standalone uses its own daemon")
        return replace(options, max_nodes=1)
    if endpoints:
        notes += [
            f"{line.given[dest].source} has no effect: --rdzv-endpoint is given"
            for dest in ("master_addr", "master_port")
            if dest in line.given
        ]
        given = one_address(line.given["rdzv_endpoint"], notes, has_port=True)
        if is_file_store(endpoints, conf.torch_store):
            path = os.path.abspath(endpoints)
            # torchrun may have left its file there
            return replace(options, arbiter=Folder(f"{path}.d" if os.path.isfile(path) else path))
        found = _at_endpoints(options, given)
        if found.arbiter is not None and not line.text("rdzv_id") and not scheduler_job(environ):
            given.refuse("many jobs may meet there: name this one with --rdzv-id, the same on all of its nodes")
        if found.endpoints and line.text("rdzv_backend") in ETCD_BACKENDS:
            return replace(found, maybe_etcd=given.read(quoting(lambda text: _torchs_etcd(text, conf.torch_store))))
        return found
    return _at_master(options, line, environ, notes)


def is_file_store(endpoint: str, keys: Mapping[str, str]) -> bool:
    """Return whether `--rdzv-endpoint` is a path, as for torchrun's file store. `keys`: of `--rdzv-conf`."""
    return keys.get("store_type") == "file" and "/" in endpoint and "://" not in endpoint


def _torchs_etcd(text: str, keys: Mapping[str, str]) -> Etcd | None:
    """Return the etcd that torchrun's etcd backends would use. None: the keys describe none, so they are ignored."""
    access = {ours: keys[theirs] for theirs, ours in ETCD_FILES.items() if theirs in keys}
    if keys.get("protocol") == "https" and "ca" not in access:
        import ssl

        access["ca"] = ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"
    if "cert" in access:
        access.setdefault("key", access["cert"])  # one file may have both
    members = tuple(parse_endpoint(item, ETCD_PORT) for item in text.split(","))
    try:
        return etcd(members, keys.get("etcd_prefix", ""), access)
    except ValueError:
        return None


def _at_endpoints(options: Described, given: GivenText) -> Described:
    found = given.read(quoting(lambda text: parse_place(text, port_min=0)))
    if not isinstance(found, tuple):
        return replace(options, arbiter=found)
    if all(endpoint.port for endpoint in found):
        return replace(options, endpoints=found)
    # torchrun's users write localhost:0 for a rendezvous of one node on any free port.
    if options.max_nodes == 1 and all(is_loopback(endpoint.host) for endpoint in found):
        return options
    given.refuse("port 0 is not the port of a daemon; expected the port of rendezvousd")


def _at_master(options: Described, line: CommandLine, environ: Mapping[str, str], notes: list[str]) -> Described:
    port = line.take("master_port", 0, whole(0, 65535))
    address = line.given.get("master_addr")
    if options.max_nodes > 1 and not line.text("master_addr"):
        # Schedulers set these for scripts that do not use torchrun.
        address = GivenText(environ.get("MASTER_ADDR", ""), "MASTER_ADDR")
        if "master_port" not in line.given and environ.get("MASTER_PORT"):
            port = GivenText(environ["MASTER_PORT"], "MASTER_PORT").read(whole(1, 65535))
    if address is None or not address.text:
        is_c10d = line.text("rdzv_backend") == "c10d"
        here = Endpoint(MASTER.host, port or (DEFAULT_PORT if is_c10d else MASTER.port))
        if options.max_nodes == 1:
            return replace(options, master=here if port else None)
        _check_one_host(environ)
        return replace(options, endpoints=(here,), is_master_addr=True, is_default_endpoint=True)
    address = one_address(address, notes, has_port=False)
    endpoint = address.read(quoting(lambda text: parse_endpoint(text, port or DEFAULT_PORT)))
    # Scripts for one node often name this host as the master, although no daemon runs there.
    if options.has_peers or not _is_this_host(endpoint.host):
        return replace(options, endpoints=(endpoint,), is_master_addr=True)
    if not port:
        notes.append(f"{address.source} has no effect: one node needs no daemon, and its workers meet on a free port")
    return replace(options, master=endpoint if port else None)


def _check_one_host(environ: Mapping[str, str]) -> None:
    """Raises UsageError if this command is known to run on several hosts. Each would train alone, as rank 0.
    Only the first one may lack an endpoint, because the others can have its address."""
    if slurm.node_id(environ) == "0":
        return
    if hosts := slurm.several_hosts(environ):
        raise UsageError(
            f"srun has started this command on {hosts} hosts, so it needs an endpoint where they meet: give all of "
            "them the same --rdzv-endpoint=HOST[:PORT], one of the nodes or a host where rendezvousd runs"
        )


def _is_this_host(host: str) -> bool:
    name = os.uname().nodename
    return is_loopback(host) or host in (name, name.partition(".")[0])
