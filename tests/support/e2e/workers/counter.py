"""A worker whose steps are counted in the job's store, together with those of its peers."""

from __future__ import annotations

import rdzv
from tests.support.e2e.workers.stand_in import record, train


def main() -> None:
    job = rdzv.Store(scope="job")

    def count(numbers: list[int]) -> list[int]:
        record("counts")
        record("counted", count=job.add("steps", 1), current=rdzv.is_current())
        return numbers

    train(count)


main()
