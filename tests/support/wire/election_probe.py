"""One candidate in its own process, for test_election.py. It prints what it does, and when.

election_probe.py ENDPOINT ADDRESS prints "leads T REVISION", "acts T" and "ended T WHY".

T is seconds of the machine's boot clock, which all processes here share. The probe acts as a daemon does: at any time,
but only right after a check.
"""

from __future__ import annotations

import asyncio
import sys

from rendezvousd.backends.etcd_client import Access, EtcdClient
from rendezvousd.common import aio
from rendezvousd.common.clock import boottime
from rendezvousd.core.errors import NotLeader
from rendezvousd.leader.election import Election, Term


async def main(endpoint: str, address: str) -> None:
    election = Election(EtcdClient(Access(endpoints=(endpoint,))), address=address)
    while True:
        try:
            async with election.term() as term:
                write_line("leads", term.revision)
                await act_for_ever(term)
        except NotLeader as error:
            write_line("ended", error)


async def act_for_ever(term: Term) -> None:
    while True:
        checked_at = boottime()  # before the check, because the process may be stopped right after it
        term.check()
        write_line("acts", at=checked_at)
        await asyncio.sleep(0.005)


def write_line(*words: object, at: float | None = None) -> None:
    what, *rest = words
    print(what, f"{at or boottime():.6f}", *rest, flush=True)


if __name__ == "__main__":
    aio.run(main(*sys.argv[1:]))
