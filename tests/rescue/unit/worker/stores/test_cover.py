"""Common models on rented machines, at 12 bytes a parameter. The system takes 5 % of the RAM, and a worker 8 GB."""

import math
from dataclasses import replace
from typing import NamedTuple

import pytest

from rdzv.rescue.storage.core.retention import Medium
from rdzv.rescue.worker.stores.slots import cover, pace
from rdzv.rescue.worker.stores.slots.plan import Plan
from rendezvousd.common.durations import age_text
from tests.support.paths import ROOT

GIB = 1 << 30


class Host(NamedTuple):
    gpus: int
    memory: float
    disk: float  # infinite: it has only a shared folder


HOSTS = {
    "4 A100": Host(4, 512 * GIB, 2e12),
    "4 A100 with 256 GB": Host(4, 256 * GIB, 2e12),
    "g6e.12xlarge": Host(4, 384 * GIB, 3.8e12),
    "p4d": Host(8, 1152 * GIB, 8e12),
    "p5": Host(8, 2048 * GIB, 30e12),
    "4 GH200": Host(4, 480e9, math.inf),
}
OF_THE_MANUAL = [
    (0.3, "4 A100", 4),
    (8, "p5", 1),
    (8, "p5", 2),
    (8, "g6e.12xlarge", 2),
    (70, "p4d", 4),
    (70, "p5", 8),
    (70, "4 GH200", 8),
]
JOBS = [
    *OF_THE_MANUAL,
    (8, "g6e.12xlarge", 1),
    (8, "4 A100 with 256 GB", 1),
    (8, "4 A100", 2),
    (8, "p4d", 4),
    (32, "p5", 2),
    (32, "4 A100", 4),
    (70, "p5", 2),
]


def setup_of(billions, name, nodes):
    host = HOSTS[name]
    medium = Medium.NETWORK if host.disk == math.inf else Medium.DISK
    rank_bytes = int(billions * 12e9 / nodes / host.gpus)
    room = pace.room_for_slots(int(0.95 * host.memory - host.gpus * 8e9), surge_bytes=0)
    wanted = pace.slots_wanted(rank_bytes, is_ahead=False, has_partner=nodes > 1)
    slots = pace.slots_that_fit(
        host.gpus * rank_bytes, room, wanted, has_partner=nodes > 1, fewest=pace.fewest_slots(medium)
    )
    return cover.Setup(
        state_bytes=int(billions * 12e9),
        rank_bytes=rank_bytes,
        workers=host.gpus,
        nodes=nodes,
        medium=medium,
        disk_bytes=host.disk,
        slots=slots,
        steps=Plan(slot_count=slots).promised_steps,
        is_local=nodes > 1 and medium is Medium.DISK,
        has_partner=nodes > 1,
    )


def row_of(billions, name, nodes):
    setup = setup_of(billions, name, nodes)
    place = "memory" if setup.sends else "disk" if setup.relays else "none"
    loss = "your checkpoint" if cover.host_s(setup) is None else age_text(cover.host_s(setup))
    disk = "shared" if setup.disk_bytes == math.inf else f"{setup.disk_bytes / 1e12:g} TB"
    return f"| {billions} B | {nodes} | {name} | {disk} | {setup.slots} | {place} | {loss} |"


@pytest.mark.parametrize("job", JOBS, ids=str)
def test_each_job_gets_snapshots_that_fit_its_disk(job):
    setup = setup_of(*job)
    assert setup.slots
    assert (cover.host_s(setup) is not None) == (setup.nodes > 1)
    assert setup.relays == Plan(slot_count=setup.slots, has_own_disks=setup.is_local).relays
    assert cover.stored_bytes(setup) < setup.disk_bytes
    written_bytes = setup.folder_bytes * (2 if setup.relays else 1)
    assert written_bytes * pace.DAY_S / cover.written_lag_s(setup) <= setup.disk_bytes


@pytest.mark.parametrize("job", OF_THE_MANUAL, ids=str)
def test_each_job_gets_the_cover_that_the_manual_states(job):
    assert row_of(*job) in (ROOT / "docs/rescue/costs.md").read_text()


def test_one_slot_needs_a_disk():
    assert pace.slots_that_fit(10, 15, 3, fewest=pace.fewest_slots(Medium.SCRATCH)) == 0


def test_the_line_names_each_loss_and_a_cure():
    setup = setup_of(8, "g6e.12xlarge", 2)
    assert cover.line(setup) in (ROOT / "docs/rescue/costs.md").read_text()
    assert cover.line(replace(setup, medium=Medium.BUCKET, interval_s=0)).endswith(
        "up to 2 steps; a dead host an estimated 42 min; the loss of all hosts an estimated 42 min. "
        "A shorter --rescue-write-interval would lower that"
    )


@pytest.mark.parametrize("job", [(0.3, "4 A100", 4), (8, "4 A100", 2), (70, "4 GH200", 8)], ids=str)
def test_a_dead_host_also_costs_the_given_interval(job):
    setup = setup_of(*job)
    assert cover.host_s(replace(setup, interval_s=600)) == pytest.approx(cover.host_s(setup) + 600)


def test_the_line_names_the_pause_of_a_write():
    assert "up to 2 steps (4 min more during a write);" in cover.line(setup_of(70, "p5", 2))
    assert "up to 6 steps (48 s more during a write, 84 min during a copy);" in cover.line(
        setup_of(8, "g6e.12xlarge", 1)
    )
