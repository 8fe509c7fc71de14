"""The program that queries NVML. It is a process of its own, because a query may hang and NVML does not survive a fork.

It runs by path, with a socket as descriptor 3. Each message is one line of JSON. A request has "gpus", by index or UUID
as in CUDA_VISIBLE_DEVICES, and the "count" of them to read, where null means all. The first reply is {"xids": [...]},
so that the Xids arrive even if a query hangs. The last has "gpus", with the fields of `GpuReading`, or "error". Between
them, each {} shows that a slow NVML still answers.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import json
import os
import select
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, TypeVar

import pynvml as nvml

T = TypeVar("T")

LISTEN_S = 0.5  # between two looks at the driver's queue of events
READERS = 8  # GPUs that are read at the same time. NVML is thread-safe
EVENTS_MAX = 100_000  # in one look
RECOVERY_ACTION = 230  # the id of the field, which older releases of nvidia-ml-py do not name
TROUBLES = {nvml.NVML_ERROR_GPU_IS_LOST: "is lost", nvml.NVML_ERROR_RESET_REQUIRED: "needs a reset"}

_queries = itertools.count()


class GpuError(Exception):
    """NVML cannot use a GPU, and this shows a fault. The text is the end of a sentence about the GPU."""


class Silent(Exception):
    """NVML reports an unknown error for the handle or the UUID of a GPU, as for one that has fallen off the bus."""


class FabricInfo(ctypes.Structure):
    """nvmlGpuFabricInfo_v2_t. In nvidia-ml-py 12.560 its UUID has a wrong length."""

    _fields_ = (
        ("version", ctypes.c_uint),
        ("clusterUuid", ctypes.c_uint8 * 16),
        ("status", ctypes.c_uint),
        ("cliqueId", ctypes.c_uint),
        ("state", ctypes.c_uint8),
        ("healthMask", ctypes.c_uint),
    )


def ask(function: Callable[..., T], *arguments: object, must_answer: bool = False) -> T | None:
    """Return the result of a query. None: it is unknown. Raises GpuError, and Silent if each working GPU answers it."""
    next(_queries)
    try:
        return function(*arguments)
    except nvml.NVMLError as error:
        if error.value in TROUBLES:
            raise GpuError(TROUBLES[error.value]) from None
        if must_answer and error.value == nvml.NVML_ERROR_UNKNOWN:
            raise Silent from None
        return None


class NvmlProbe:
    """An initialised NVML that listens for Xids."""

    def __init__(self) -> None:
        nvml.nvmlInit()
        self._events = ask(nvml.nvmlEventSetCreate)
        self._positions: dict[bytes, int] = {}  # of the GPUs that are listened to, by handle
        self._handles: dict[str, Any] = {}
        self._xids: dict[tuple[int, int], None] = {}

    def listen(self) -> None:
        """Take all events from the driver's queue."""
        with contextlib.suppress(nvml.NVMLError):  # a timeout ends the loop
            for _ in range(EVENTS_MAX if self._positions else 0):
                event = nvml.nvmlEventSetWait_v2(self._events, 0)
                if (position := self._positions.get(bytes(event.device))) is not None:
                    self._xids[position, event.eventData] = None

    def take_xids(self) -> list[tuple[int, int]]:
        """Return each Xid since the last call once, with the position of its GPU."""
        self.listen()
        xids, self._xids = list(self._xids), {}
        return xids

    def read(
        self, wanted: list[str] | None, count: int | None, goes_on: Callable[[], None]
    ) -> list[dict[str, Any] | None]:
        """Return the state of the first `count` of these GPUs. None: it is unknown which GPU an entry means.

        `goes_on` is called from time to time while queries return.
        """
        present = nvml.nvmlDeviceGetCount()
        entries = [str(index) for index in range(present)] if wanted is None else wanted
        is_part = len(entries[:count]) < present
        if is_part and any(entry.isdecimal() for entry in entries) and not _is_numbered_like_cuda(present):
            return []
        with ThreadPoolExecutor(READERS) as pool:
            states = [pool.submit(self._read, at, entry, present) for at, entry in enumerate(entries[:count])]
            seen = next(_queries)
            while wait(states, LISTEN_S).not_done:
                before, seen = seen, next(_queries)
                if seen > before + 1:
                    goes_on()
        return [state.result() for state in states]

    def _read(self, position: int, entry: str, present: int) -> dict[str, Any] | None:
        try:
            if entry not in self._handles and (handle := _find(entry, present)) is not None:
                self._handles[entry] = handle
            if (handle := self._handles.get(entry)) is None:
                return None
            if bytes(handle) not in self._positions and self._events is not None:
                self._positions[bytes(handle)] = position
                ask(nvml.nvmlDeviceRegisterEvents, handle, nvml.nvmlEventTypeXidCriticalError, self._events)
            state = _state(handle)
        except GpuError as trouble:
            return {"trouble": str(trouble)}
        except Silent:  # if no GPU answers, NVML itself may be at fault
            others = any(_of_each(present, nvml.nvmlDeviceGetUUID))
            return {"trouble": "does not answer (Unknown Error)", "is_silent": True, "is_proof": others}
        self._handles.setdefault(state["uuid"] or entry, handle)  # the next request names it by its UUID
        return state


def _is_numbered_like_cuda(present: int) -> bool:
    """Return whether CUDA numbers the GPUs as NVML does, by their bus. By default it puts the fastest model first."""
    if os.environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID":
        return True
    return len(set(_of_each(present, nvml.nvmlDeviceGetName))) <= 1


def _of_each(present: int, query: Callable[[Any], T]) -> Iterator[T]:
    """Yield a value of each GPU that answers."""
    for index in range(present):
        with contextlib.suppress(nvml.NVMLError):
            yield query(nvml.nvmlDeviceGetHandleByIndex(index))


def _find(entry: str, present: int) -> Any:
    """Return the handle for an index, a UUID or its beginning. None: unknown, as for an instance of MIG. Raises
    Trouble and Silent."""
    if entry.isdecimal():
        return ask(nvml.nvmlDeviceGetHandleByIndex, int(entry), must_answer=True)
    if not entry.startswith("GPU-"):
        return None
    # NVML's own search fails if any GPU of the host is lost, so it only explains why this one does not answer.
    handles = _of_each(present, lambda handle: handle if nvml.nvmlDeviceGetUUID(handle).startswith(entry) else None)
    found = [handle for handle in handles if handle is not None]
    if found or entry.count("-") < 5:
        return found[0] if len(found) == 1 else None
    try:
        return nvml.nvmlDeviceGetHandleByUUID(entry)
    except nvml.NVMLError as error:
        if why := {**TROUBLES, nvml.NVML_ERROR_NOT_FOUND: "has disappeared"}.get(error.value):
            raise GpuError(why) from None
        if error.value == nvml.NVML_ERROR_UNKNOWN:
            raise Silent from None
        return None


def _state(handle: Any) -> dict[str, Any]:
    """Raises GpuError and Silent."""
    uuid = ask(nvml.nvmlDeviceGetUUID, handle, must_answer=True)
    fields = ask(nvml.nvmlDeviceGetFieldValues, handle, [RECOVERY_ACTION])
    rows = ask(nvml.nvmlDeviceGetRemappedRows, handle)
    memory = ask(nvml.nvmlDeviceGetMemoryInfo, handle, nvml.nvmlMemory_v2)
    uncorrected = (nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC)
    links = {link: ask(nvml.nvmlDeviceGetNvLinkState, handle, link) for link in range(nvml.NVML_NVLINK_MAX_LINKS)}
    return {
        "uuid": uuid,
        "index": ask(nvml.nvmlDeviceGetIndex, handle),
        "recovery_action": fields[0].value.uiVal if fields and fields[0].nvmlReturn == nvml.NVML_SUCCESS else None,
        "remap_pending": None if rows is None else bool(rows[2]),
        "remap_failed": None if rows is None else bool(rows[3]),
        "ecc_errors": ask(nvml.nvmlDeviceGetTotalEccErrors, handle, *uncorrected),
        "links_up": [link for link, state in links.items() if state == nvml.NVML_FEATURE_ENABLED],
        "links_down": [link for link, state in links.items() if state == nvml.NVML_FEATURE_DISABLED],
        "used_bytes": None if memory is None else memory.used,
        "total_bytes": 0 if memory is None else memory.total,
        "domain": _domain(handle),
    }


def _domain(handle: Any) -> str:
    """Return the NVLink domain as NCCL sees it, in the form of Kubernetes' label nvidia.com/gpu.clique. Empty: none."""
    info = FabricInfo(version=nvml.nvmlGpuFabricInfo_v2)
    ask(nvml.nvmlDeviceGetGpuFabricInfoV, handle, ctypes.byref(info))
    cluster = bytes(info.clusterUuid).hex()
    if info.state != nvml.NVML_GPU_FABRIC_STATE_COMPLETED or info.status != nvml.NVML_SUCCESS or not int(cluster, 16):
        return ""
    return f"{cluster[:8]}-{cluster[8:12]}-{cluster[12:16]}-{cluster[16:20]}-{cluster[20:]}.{info.cliqueId}"


def main() -> None:
    """Answer requests until the socket is closed."""
    launcher = socket.socket(fileno=3)
    requests, probe = launcher.makefile("rb"), None

    def send(**message: object) -> None:
        launcher.sendall(json.dumps(message).encode() + b"\n")

    while True:
        while probe is not None and not select.select([launcher], [], [], LISTEN_S)[0]:
            probe.listen()
        if not (line := requests.readline()):
            return
        request = json.loads(line)
        send(xids=[] if probe is None else probe.take_xids())
        try:
            probe = probe or NvmlProbe()
            send(gpus=probe.read(request["gpus"], request["count"], send), driver=ask(nvml.nvmlSystemGetDriverVersion))
        except nvml.NVMLError as error:
            send(error=str(error), code=error.value)


if __name__ == "__main__":
    main()
