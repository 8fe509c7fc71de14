"""The writes of one job's store to the backend: their rate, and their count, which reveals a restored snapshot."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Mapping

from rendezvousd.backends.base import Stores
from rendezvousd.common.model import JobUid
from rendezvousd.core.errors import BadRequest, NoRoom, StoreLost
from rendezvousd.core.store.kv import ITEM_BYTES, KvLimits
from rendezvousd.core.store.kv_journal import WRITES

log = logging.getLogger(__name__)

BURST_S = 64  # a job may write the amount of this time at once; by default that is a whole store
WENT_BACK = "the job's store has lost acknowledged writes, as happens when etcd is restored from a snapshot"


class StoreWrites:
    """Belongs to one load of the store."""

    def __init__(
        self, stores: Stores, run_id: str, job_uid: JobUid, records: Mapping[str, bytes], limits: KvLimits
    ) -> None:
        """Raises ValueError if the records cannot be read."""
        self._stores, self._run_id, self._job_uid = stores, run_id, job_uid
        self._rate = limits.write_rate
        self._paid_at = 0.0  # when the rate has made up for all writes so far
        self._load = secrets.token_hex(8)
        self._count = self._loaded = int(records.get(WRITES, b"0"))
        self._logged: set[str] = set()

    @property
    def position(self) -> str:
        """What a client returns with its next call: see Scope.position."""
        return f"{self._count:016x}{self._load}"

    async def write(self, records: Mapping[str, bytes | None]) -> None:
        """See Stores.write. It adds one record."""
        size = sum(ITEM_BYTES + len(name) + len(data or b"") for name, data in records.items())
        self._paid_at = max(self._paid_at, asyncio.get_running_loop().time()) + size / self._rate
        await self._stores.write(self._job_uid, {**records, WRITES: b"%d" % (self._count + 1)})
        self._count += 1

    def check_position(self, position: str) -> None:
        """Raises StoreLost if the client has seen writes that were missing at the load, and BadRequest."""
        try:
            seen = int(position[:16] or "0", 16)
        except ValueError:
            raise BadRequest("scope.position: expected the store-position of an earlier reply") from None
        if position[16:] != self._load and seen > self._loaded:
            raise StoreLost(self._log_once(WENT_BACK))

    def check_rate(self) -> None:
        """Raises NoRoom if the job must wait before its next change. etcd keeps old values until it compacts them, so
        the size of a store does not bound the space that it takes."""
        if self._paid_at > asyncio.get_running_loop().time() + BURST_S:
            text = f"the job writes more than {self._rate} bytes a second to its store (--max-store-write-rate)"
            raise NoRoom(self._log_once(text))

    def check_space(self) -> None:
        """Raises NoRoom if the backend is full."""
        if text := self._stores.no_space():
            raise NoRoom(text)

    def _log_once(self, text: str) -> str:
        if text not in self._logged:
            self._logged.add(text)
            log.warning("%s", text, extra={"run_id": self._run_id})
        return text
