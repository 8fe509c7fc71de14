"""Plays one month in a sandbox, and completes its record.

python -m tests.bench.month.play FOLDER
"""

import asyncio
import resource
import sys
from pathlib import Path

from rendezvousd.common import aio
from tests.bench.harness import BenchFailed
from tests.bench.month import record as records
from tests.bench.month import usage
from tests.bench.month.cluster import Journal
from tests.bench.month.faults import Faults
from tests.bench.month.jobs import SIDES
from tests.chaos import sandbox

BOUND_S = {"ours": 40 * 60, "torchrun": 4 * 3600}
SAMPLE_STEPS = 4


async def _sample_usage(job, faults):
    """Take samples while the veteran trains and no fault is under way, so that they can be compared."""
    while True:
        await job.journal.new_steps(SAMPLE_STEPS)
        if faults.is_calm and faults.veteran.worker():
            for name, value in usage.sample(job.head, faults.veteran).items():
                job.journal.record.usage.setdefault(name, []).append(round(value, 2))


async def _play(folder, journal):
    """Return when the job has met all faults and has succeeded. Raises BenchFailed."""
    record = journal.record
    job = SIDES[record.side](folder, journal)
    faults = Faults(job)
    sampling = asyncio.create_task(_sample_usage(job, faults))
    try:
        async with aio.timeout(BOUND_S[record.side]):
            await asyncio.gather(job.run(), faults.play(record.schedule))
    except TimeoutError:
        raise BenchFailed(f"the job is at step {journal.reached} when its time is over") from None
    finally:
        await asyncio.gather(*(host.stop() for host in (job.head, *job.hosts)))
    if not sampling.cancel():
        sampling.result()


def main(folder):
    sandbox.enter(die_with_parent=True)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    record = records.load(folder)
    with (folder / "consoles.log").open("w") as file:
        try:
            asyncio.run(_play(folder, Journal(record, file)))
            record.error = ""
        except BenchFailed as error:
            record.error = str(error)
        finally:
            record.save(folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
