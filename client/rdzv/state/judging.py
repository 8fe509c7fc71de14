"""Carry the questions of all ranks to rank 0, and its answers back, through the store of the process group.

A gather would give rank 0 a connection to each rank, and under NCCL a buffer on its GPU for each.
"""

from __future__ import annotations

import hashlib
import hmac
import pickle
from collections.abc import Callable, Sequence
from typing import Any

from rdzv.state import values
from rdzv.state.errors import Refused

KEYS_IN_A_CALL = 256
SIGNATURE_BYTES = 32


class Mailbox:
    """One key for each rank. No call waits, so the caller puts a barrier between `ask`, `answer_all` and `take_answer`.

    The store can be open to the network. So each value is signed with a secret that has come through a collective.
    """

    def __init__(self, store: Any, secret: bytes, rank: int, size: int) -> None:
        self._store = store
        self._secret = secret
        self._size = size
        self._prefix = f"rdzv/judged/{hashlib.sha256(secret).hexdigest()[:12]}"
        self._own = f"{self._prefix}/{rank}"

    def ask(self, question: object) -> None:
        self._store.set(self._own, self._signed(self._own, question))

    def answer_all(self, judge: Callable[[list[Any]], Sequence[object]]) -> None:
        """Replace each question with its answer. Only rank 0 calls this."""
        keys = [f"{self._prefix}/{rank}" for rank in range(self._size)]
        calls = [slice(first, first + KEYS_IN_A_CALL) for first in range(0, len(keys), KEYS_IN_A_CALL)]
        questions = [data for call in calls for data in self._store.multi_get(keys[call])]
        answers = judge(list(map(self._opened, keys, questions)))
        for call in calls:
            self._store.multi_set(keys[call], list(map(self._signed, keys[call], answers[call])))

    def take_answer(self) -> Any:
        answer = self._opened(self._own, self._store.get(self._own))
        self._store.delete_key(self._own)
        return answer

    def _signed(self, key: str, value: object) -> bytes:
        data = values.encode(value)
        return self._signature(key, data) + data

    def _opened(self, key: str, signed: bytes) -> Any:
        data = signed[SIGNATURE_BYTES:]
        if not hmac.compare_digest(signed[:SIGNATURE_BYTES], self._signature(key, data)):
            raise Refused(f"the value of {key} in the store is not that of a worker")
        return pickle.loads(data)

    def _signature(self, key: str, data: bytes) -> bytes:
        return hmac.digest(self._secret, key.encode() + b"\0" + data, "sha256")
