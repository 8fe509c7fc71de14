"""Recognise failures that follow from the failure of another worker."""

from __future__ import annotations

import re

from rendezvousd.common.text import TRACEBACK, cut
from rendezvousd.common.torch_errors import GLOO_TIMEOUT, NCCL2_PEER_FAILED, NCCL2_TIMEOUT, NCCL_TIMEOUT, NO_CONNECTION

ESCAPE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[@-Z\\-_])")
RANK_PREFIX = re.compile(r"\[rank\d+\]: ?")  # torch's prefix for the lines of a traceback

# If a worker dies, the others fail too, in a collective or at the store. Their failures are often known first. These
# texts identify such secondary failures, by source. They only order the causes: a secondary failure is chosen last.
_VICTIM = re.compile(
    "|".join(
        (
            # gloo
            r"Connection closed by peer \[",
            r"Application timeout caused pair closure",
            GLOO_TIMEOUT,
            r"Gloo connectFullMesh failed",
            # NCCL, through ProcessGroupNCCL
            r"remote process exited or there was a network error",
            r"ncclRemoteError",
            r"Connection closed by remote peer",
            r"NCCL communicator (?:was aborted|encountered error)",
            # the watchdog, and its effects on other ranks
            NCCL_TIMEOUT,
            r"collective operation timeout: WorkNCCL",
            r"Some NCCL operations have failed or timed out",
            r"due to (?:a )?collective timeout or exception",
            r"exception/timeout from (?:local )?rank",
            r"dump signal (?:due to|from)",
            r"ProcessGroupNCCL's watchdog",
            r"HeartbeatMonitor",
            # the backend of torch 2.15 and newer
            NCCL2_TIMEOUT,
            NCCL2_PEER_FAILED,
            r"NCCL Async Error",
            # monitored_barrier
            r"failed to pass monitoredBarrier",
            # TCPStore
            r"Failed to recv, got 0 bytes",
            r"Did the remote server shutdown or crash",
            r"DistNetworkError",
            r"DistStoreError",
        )
    ),
    re.IGNORECASE,
)
# The operating system's texts for the same. A data loader that talks to a server can fail with them too, so they count
# only if the message names torch.distributed or a transport, or if it was raised there. Outer frames show nothing:
# `@record` and FSDP are around the script's own code.
_BROKEN = re.compile(
    rf"Connection (?:closed by peer|reset|refused)|Broken pipe|Socket Timeout|{NO_CONNECTION}", re.IGNORECASE
)
_DISTRIBUTED = re.compile(r"gloo|nccl|c10d|ProcessGroup|TCPStore|torch[./]distributed|DistBackendError", re.IGNORECASE)
_SEARCHED_BYTES = 64 << 10  # of a message; a megabyte would take a second
_FRAME = re.compile(r'\s*File "(.*)", line \d+')
_IN_DISTRIBUTED = re.compile(r"torch/(?:distributed/(?!elastic/|checkpoint/filesystem)|nn/parallel/)")


def looks_like_victim(text: str) -> bool:
    """Return whether a worker's message or traceback looks like a collective that broke because another worker
    ended."""
    return any(map(_is_secondary, ESCAPE.sub("", text).split(TRACEBACK)))


def _is_secondary(text: str) -> bool:
    """Classify one exception of a chain by its message and its innermost frame."""
    innermost, in_frame, lines = "", False, []
    for line in RANK_PREFIX.sub("", text).split("\n"):
        if frame := _FRAME.match(line):
            innermost, in_frame = frame[1], True
        elif not (in_frame and line.startswith("    ")):  # otherwise it is source code
            in_frame = False
            lines.append(line)
    message = cut("\n".join(lines), _SEARCHED_BYTES)
    if _VICTIM.search(message):
        return True
    # A warning of NCCL at the exit may follow any error, so both must be in one line.
    broken = [line for line in message.split("\n") if _BROKEN.search(line)]
    return any(_DISTRIBUTED.search(line) or _IN_DISTRIBUTED.search(innermost) for line in broken)
