"""The calm month draws what it says, and notices each broken claim."""

import pytest

from tests.bench.__main__ import main
from tests.bench.month.calm import events, results
from tests.bench.month.calm.events import FAULTS, Event, Kind
from tests.bench.month.calm.record import TORCHRUN, Record
from tests.bench.month.record import Line

RESTART_S = 6
PEER_S = 20


def played(kind, lost_s, text="", *, endpoint="head", rescues=False):
    """Return a run with steps of a second. It prints `text` in its only calm event, and then loses a worker."""
    record = Record(endpoint, rescues, 1, (Event(kind, seconds=PEER_S), FAULTS[0]), marks=[0], error="")
    now = step = 0
    for pause_s, line in ((lost_s, text), (RESTART_S, results.WORKER_STARTS)):
        record.lines.append(Line(now + 2, "a", line))
        for took_s in (1, 1 + pause_s, 1, 1):
            now += took_s
            step += 1
            record.lines.append(Line(now, "a", f"step: {step} loss: 1"))
        record.marks.append(now)
    return record


def test_each_seed_has_each_calm_kind_and_the_whole_range_of_lengths():
    for seed in range(20):
        drawn = events.draw(seed)
        assert {event.kind for event in (*drawn, *FAULTS)} == set(Kind)
        assert {2, 40, 135} <= {event.seconds for event in drawn}
        assert drawn == events.draw(seed) != events.draw(seed + 2)


@pytest.mark.parametrize(
    ("kind", "rescues", "lost_s", "text", "violation"),
    [
        (Kind.FREEZE, False, PEER_S, "", None),
        (Kind.FREEZE, False, PEER_S, results.WORKER_STARTS, "workers were restarted"),
        (Kind.FREEZE, True, PEER_S + RESTART_S, results.WORKER_STARTS, None),
        (Kind.FREEZE, True, PEER_S + RESTART_S + 1, results.WORKER_STARTS, "7.0 s more than torchrun"),
        (Kind.MANAGEMENT_CUT, True, PEER_S, results.WORKER_STARTS, "workers were restarted"),
        (Kind.CUT, True, PEER_S, "warning: host b may be bad: it was lost twice", "a sound host is blamed"),
    ],
)
def test_broken_claims_are_noticed(kind, rescues, lost_s, text, violation):
    peer = played(kind, PEER_S, endpoint=TORCHRUN)
    found = list(results.violations(played(kind, lost_s, text, rescues=rescues), peer))
    assert [line.startswith(violation) for line in found] == ([True] if violation else [])


def test_a_run_passes_only_beside_that_of_torchrun(tmp_path, capsys):
    command = ["saved", "--calm", f"--runs={tmp_path}"]
    for record in (played(Kind.CUT, 22, rescues=True), played(Kind.CUT, PEER_S, endpoint=TORCHRUN)):
        assert main(command) == 1
        (tmp_path / record.name).mkdir()
        record.save(tmp_path / record.name)
    assert main(command) == 0
    assert "| cut of both links, one node, 20 s | 20 s | 22 s |" in capsys.readouterr().out
