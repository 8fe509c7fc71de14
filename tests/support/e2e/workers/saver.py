"""A worker that counts steps at its own speed, and saves its step when it is asked to stop. Needs torch only with
--loader START_METHOD."""

from __future__ import annotations

import itertools
import os
import sys
import time
from pathlib import Path

import rdzv
from tests.support.e2e.workers.stand_in import may_finish, record


def main() -> None:
    saved = Path(os.environ["HARNESS_DIR"], "saved")
    rank = int(os.environ["RANK"])
    record("start")
    batches = itertools.count()
    if "--loader" in sys.argv:
        from torch.utils.data import DataLoader

        batches = iter(DataLoader(range(10**9), num_workers=1, multiprocessing_context=sys.argv[-1]))
    step = int(saved.read_text()) if saved.exists() else 0
    while not may_finish():
        next(batches)
        if rdzv.should_stop():
            record("stopped", step=step)
            while saved.with_name("slow disk").exists():
                time.sleep(0.01)
            if rank == 0:
                saved.write_text(str(step))
            rdzv.leave()
        record("step", step=step)
        step += 1
        time.sleep(0.002 * (rank + 1))


if __name__ == "__main__":
    main()
