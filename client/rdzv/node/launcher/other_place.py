"""Find another place for a node whose endpoint turns out to belong to another job."""

from __future__ import annotations

import os
from dataclasses import replace

from rdzv.net import probe
from rdzv.net.endpoints import is_loopback
from rdzv.node.cli.options import Options


def with_own_run_id(options: Options) -> Options:
    """Return the options of a command whose default run id another command has taken in a folder or in etcd."""
    assert options.command is not None
    return replace(options, run_id=options.command.own_run_id, command=replace(options.command, own_run_id=""))


async def without_endpoint(options: Options) -> Options | None:
    """Return the options of a standalone job, for a refused job of one node whose port on this host belongs to the
    launcher of a job with another name. torchrun runs both. None: the refusal has another reason."""
    from rdzv.node.connection.split_brain import get_daemon  # it imports gRPC

    if options.has_peers or not options.run_id_given or len(options.endpoints) != 1 or options.host_daemon != "auto":
        return None
    [endpoint], name = options.endpoints, os.uname().nodename
    if not is_loopback(endpoint.host) and endpoint.host not in (name, name.partition(".")[0]):
        return None
    view = await get_daemon(endpoint)
    # Without a view, that job has just ended, or else a daemon refuses this node's credentials.
    has_ended = view is None and await probe.reach(endpoint, 0, within_s=probe.REACH_AGAIN_S) != ""
    if not has_ended and (view is None or not view.hosted_by or view.run_id == options.run_id):
        return None
    note = f"another job {'had' if has_ended else 'has'} {endpoint}, so this one runs as with --standalone"
    return replace(options, endpoints=(), is_master_addr=False, maybe_etcd=None, warnings=(note,))
