"""`rdzvctl store`: read and change the store of a job, which scripts use as rdzv.Store(scope="job")."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Iterator

from rdzv.operator.client import Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.records import StoreKey
from rdzv.operator.safe_text import argument
from rdzv.operator.show import get_job
from rendezvousd.common.calls import STORE
from rendezvousd.v1 import store_pb2 as pb


def store(client: Client, options: Namespace, printer: Printer) -> None:
    job = get_job(client, options.job)
    scope, key = pb.Scope(run_id=job.id, job_uid=job.uid), options.key
    if options.action == "ls":
        found = list(_keys(client, scope, key or ""))
        rows = [[it.key, *(["-"] if it.bytes is None else [str(it.bytes)]), str(it.queue_items or "-")] for it in found]
        printer.records(found, columns=("KEY", "BYTES", "QUEUE"), rows=rows)
        return
    if key is None:
        raise CtlError(ExitCode.USAGE, f"no key is given: rdzvctl store {argument(job.id)} {options.action} KEY")
    if options.action == "set":
        if options.value is None:
            raise CtlError(ExitCode.USAGE, f"no value for {key!r} is given: add one, or - to read it from the input")
        value = sys.stdin.buffer.read() if options.value == "-" else options.value.encode()
        client.call("Set", pb.SetRequest(scope=scope, key=key, value=value), pb.SetReply, STORE)
        return
    if not client.call("Check", pb.CheckRequest(scope=scope, keys=[key]), pb.CheckReply, STORE).all_present:
        raise CtlError(ExitCode.NOT_FOUND, f"the store of {job.id} has no key {key!r}")
    if options.action == "rm":
        client.call("Delete", pb.DeleteRequest(scope=scope, key=key), pb.DeleteReply, STORE)
        return
    data = client.call("Get", pb.GetRequest(scope=scope, key=key), pb.GetReply, STORE).value
    if sys.stdout.isatty():
        sys.stdout.write(f"{data.decode(errors='backslashreplace')}\n")
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(data)


def _keys(client: Client, scope: pb.Scope, prefix: str) -> Iterator[StoreKey]:
    request = pb.ListKeysRequest(scope=scope, prefix=prefix)
    while page := client.call("ListKeys", request, pb.ListKeysReply, STORE).keys:
        for it in page:
            size = it.value_bytes if it.HasField("value_bytes") else None
            yield StoreKey(key=it.key, bytes=size, queue_items=it.queue_items)
        request.after = page[-1].key
