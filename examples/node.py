"""A node with one worker, from the protocol's stubs and torch alone. docs/reference/protocol.md explains it.

    python examples/node.py HOST:PORT RUN_ID MIN:MAX MAX_RESTARTS COMMAND...

It exits if it loses the daemon. A full client keeps its workers, and connects again.
"""

import hashlib
import os
import queue
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
import uuid

import grpc
from torch.distributed import TCPStore

from rendezvousd.v1 import rendezvous_pb2 as pb

RUN_AGAIN = 91  # the exit code after a fault of the infrastructure


class Node:
    def __init__(self, run_id: str, spec: pb.Spec, command: list[str], address: str) -> None:
        name = f"{socket.gethostname()}-{os.getpid()}"
        self.report = pb.NodeReport(run_id=run_id, node_uid=uuid.uuid4().hex, node_name=name, stream_no=1, spec=spec)
        self.command, self.address = command, address
        self.worker: subprocess.Popen[bytes] | None = None
        self.store: TCPStore | None = None  # that of the present offer, or of the round that has taken it

    def apply(self, desired: pb.DesiredState) -> None:
        """Make the node's actual state the desired one."""
        report, group = self.report, self.report.worker_group
        report.observed.CopyFrom(pb.Observed(term=desired.term, revision=desired.revision))
        report.watermark.CopyFrom(desired.watermark)
        if group.assignment.round_uid != desired.active_round_uid:
            self.stop()
        if desired.HasField("assigned") and desired.assigned.round_uid != group.assignment.round_uid:
            self.start(desired.assigned)
        elif desired.HasField("waiting"):
            self.offer(after=desired.watermark.round_uid)
        elif desired.HasField("ended"):
            report.outcome_seen = desired.job_uid

    def offer(self, after: str) -> None:
        if self.report.HasField("offer") and self.report.offer.after_round_uid == after:
            return
        self.store = store = TCPStore(self.address, 0, is_master=True, wait_for_workers=False)
        offer = pb.Offer(offer_id=uuid.uuid4().hex, after_round_uid=after, address=self.address, port=store.port)
        self.report.offer.CopyFrom(offer)

    def start(self, seat: pb.Assigned) -> None:
        variables = {
            "RANK": seat.first_rank,
            "WORLD_SIZE": seat.world_size,
            "LOCAL_RANK": 0,
            "LOCAL_WORLD_SIZE": 1,
            "GROUP_RANK": seat.group_rank,
            "MASTER_ADDR": seat.master_addr,
            "MASTER_PORT": seat.master_port,
            "TORCHELASTIC_USE_AGENT_STORE": True,  # rank 0 must not open a second store
            "TORCHELASTIC_RESTART_COUNT": seat.restart_count,
            "RENDEZVOUSD_ROUND": seat.round,
        }
        env = os.environ | {name: str(value) for name, value in variables.items()}
        self.worker = subprocess.Popen(self.command, env=env, start_new_session=True)
        self.report.ClearField("offer")
        self.report.worker_group.CopyFrom(pb.WorkerGroupStatus(assignment=seat, phase=pb.RUNNING, alive=1))

    def watch(self) -> None:
        """Note if the worker has ended by itself."""
        if self.worker is None or (code := self.worker.poll()) is None:
            return
        group, self.worker = self.report.worker_group, None
        group.phase, group.alive = pb.FAILED if code else pb.SUCCEEDED, 0
        if code:
            group.failures.add(rank=group.assignment.first_rank, exit_code=max(code, 0), signal=max(-code, 0))

    def stop(self) -> None:
        self.watch()
        if self.worker is not None:
            os.killpg(self.worker.pid, signal.SIGKILL)
            self.worker.wait()
            self.worker, self.report.worker_group.phase, self.report.worker_group.alive = None, pb.STOPPED, 0


def connect(endpoint: str, token: str) -> grpc.Channel:
    """Use TLS if the token ends with the digest of the daemon's certificate."""
    options = [("grpc.enable_http_proxy", 0)]
    if not (digest := re.search(r"_tls_([0-9a-f]{64})$", token)):
        return grpc.insecure_channel(endpoint, options)
    host, _, port = endpoint.rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # the digest decides
    context.set_alpn_protocols(["h2"])
    with context.wrap_socket(socket.create_connection((host.strip("[]"), int(port)), timeout=10)) as connection:
        certificate = connection.getpeercert(binary_form=True) or b""
    if hashlib.sha256(certificate).hexdigest() != digest[1]:
        sys.exit(f"the token is not for the server at {endpoint}")
    root = grpc.ssl_channel_credentials(ssl.DER_cert_to_PEM_cert(certificate).encode())
    return grpc.secure_channel(endpoint, root, [*options, ("grpc.ssl_target_name_override", "rendezvousd")])


def run(node: Node, endpoint: str) -> int:
    """Take part in the job, and return the exit code."""
    reports: queue.Queue[bytes] = queue.Queue()
    replies: queue.Queue[pb.DesiredState] = queue.Queue()
    token = os.environ.get("RENDEZVOUSD_TOKEN", "")
    channel = connect(endpoint, token)
    join = channel.stream_stream("/rendezvousd.v1.Rendezvous/Join", response_deserializer=pb.DesiredState.FromString)
    stream = join(iter(reports.get, None), metadata=[("authorization", f"Bearer {token}")] if token else [])

    def read() -> None:
        try:
            for desired in stream:
                replies.put(desired)
        except grpc.RpcError as error:
            replies.put(pb.DesiredState(removed=pb.Removed(reason=error.details(), exit_code=RUN_AGAIN)))

    threading.Thread(target=read, daemon=True).start()
    desired, sent, sent_at = pb.DesiredState(heartbeat_ms=1000), b"", 0.0
    while not desired.HasField("removed") and not desired.ended.may_exit:
        node.watch()
        if node.report.SerializeToString() != sent or time.monotonic() >= sent_at + 0.9 * desired.heartbeat_ms / 1000:
            node.report.seq += 1
            sent, sent_at = node.report.SerializeToString(), time.monotonic()
            reports.put(sent)
        try:
            desired = replies.get(timeout=0.05)
        except queue.Empty:
            continue
        node.apply(desired)
    print(desired.removed.reason or desired.explain, file=sys.stderr)
    return desired.removed.exit_code or desired.ended.exit_code


if __name__ == "__main__":
    if len(sys.argv) < 6:
        sys.exit(__doc__)
    endpoint, run_id, nodes, max_restarts, *command = sys.argv[1:]
    least, _, most = nodes.partition(":")
    spec = pb.Spec(min_nodes=int(least), max_nodes=int(most or least), max_restarts=int(max_restarts), slots=1)
    spec.role = "default"  # as under rdzvrun
    node = Node(run_id, spec, command, address=os.environ.get("NODE_ADDRESS", socket.gethostname()))
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        sys.exit(run(node, endpoint))
    finally:
        node.stop()
