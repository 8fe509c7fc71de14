"""What a worker that stands still waits for, as far as its stack shows that. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rendezvousd.common.stacks import function_of

# The values of `WorkerEvidence.waits_for`.
TERMINAL, SERVICE, COMPILER, PEERS = "terminal", "service", "compiler", "peers"
GIL = "gil"  # it holds the GIL, so its collectives cannot be read
# The waits that a restart does not end, for people.
BEYOND_RESTART = {TERMINAL: "input from the terminal", SERVICE: "a service", COMPILER: "torch.compile"}

# NCCL connects only in the first collective, which mostly is the check of DDP's constructor.
_JOINS = {"init_process_group": "init_process_group", "_verify_param_shape_across_processes": "the constructor of DDP"}
# Other files of the compiler are also on the stack while compiled code runs.
_COMPILES = re.compile(r"/_dynamo/convert_frame\.py:|/_inductor/async_compile\.py:|/triton/compiler/|^_?compile_fx")
_CONNECTS = re.compile(r"/(socket|ssl|http/client)\.py:|/(urllib3|httpcore|httpx|grpc|zmq)/")
_READS_INPUT = re.compile(r"(?<![\w.])input\(|\bstdin\b")
_USES_SOCKET = re.compile(r"\.(recv|recv_into|connect|connect_ex|sendall)\(")


def join_call(stack: Sequence[str]) -> str:
    """Return the call in which a worker connects to its peers, for people. Empty: it is in none."""
    return next((call for frame in stack if (call := _JOINS.get(function_of(frame)))), "")


def waits_for(stack: Sequence[str], source: str, *, has_services: bool) -> str:
    """Return what a thread waits for. Empty: it is not known.

    `stack`: all its frames, the innermost first. `source`: the innermost line, which shows a call of a built-in.
    """
    if join_call(stack):
        return PEERS
    if any(map(_COMPILES.search, stack)):
        return COMPILER
    if _READS_INPUT.search(source) or any("/getpass.py:" in frame for frame in stack):
        return TERMINAL
    if any("/torch/distributed/" in frame for frame in stack[:1]):
        return ""  # its `recv` uses no socket of Python
    is_connected = _USES_SOCKET.search(source) or any(map(_CONNECTS.search, stack))
    return SERVICE if has_services and is_connected else ""
