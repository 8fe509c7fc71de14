"""The month's benchmark draws what it says, notices each violation, and adds the lost time up."""

import pytest

from tests.bench.__main__ import main
from tests.bench.month import checks, losses, schedule
from tests.bench.month.record import Blow, Line, Record
from tests.bench.month.schedule import Kind

STEP = "[titan] step: {}  loss: 7.9".format
OVER = "[a] round 1 is over: rank 1 on b was killed by SIGKILL"
RESUMING = "rdzv: resuming from the snapshot of step 4 in memory"


def one_kill(*, over=OVER, resuming=RESUMING, first=4, side="ours"):
    """Return a run with steps of a second. A worker is killed after step 5, and the next round's first ends at 12 s."""
    lines = [(0, "[a] round 1: 2 nodes"), *((step, STEP(step)) for step in range(1, 6))]
    lines += [(6, over), (8, "[a] round 2: 2 nodes"), (11, resuming)]
    lines += [(12 + step - first, STEP(step)) for step in range(first, 12)]
    record = Record("torchtitan", side, 1, schedule.short(1), error="", weights="same", calm_weights="same")
    record.lines = [Line(at, "a", text) for at, text in lines]
    record.blows = [Blow(5.5, 5, Kind.KILL, "b")]
    return record


def test_each_seed_has_twenty_faults_of_all_kinds():
    for seed in range(100):
        incidents = schedule.draw(seed).incidents
        faults = [fault for incident in incidents for fault in (incident.fault, incident.overlapping) if fault]
        assert len(faults) == 20
        assert {fault.kind for fault in faults} == set(Kind)
        assert all(incident.step >= 400 for incident in incidents if incident.fault.kind is Kind.OUTAGE)
        assert incidents == schedule.draw(seed).incidents != schedule.draw(seed + 1).incidents


def test_a_pause_is_divided_at_the_lines_of_the_launcher():
    (loss,) = losses.of_incidents(one_kill())
    assert loss.parts == {"noticing": 1, "regrouping": 2, "starting": 4, "repeating": 1}
    assert (loss.lost_s, loss.repeated_steps) == (8, 2)
    assert loss.stalled_s == 6


def test_a_wait_is_kept_apart_from_the_lost_time():
    record = one_kill()
    record.blows[0].wait_s = 0.5
    (loss,) = losses.of_incidents(record)
    assert (loss.lost_s, loss.wait_s) == (7.5, 0.5)


def test_a_sound_run_passes():
    record = one_kill()
    record.usage = {"mover: MB": [10] * 10 + [50, 51, 90, 50, 50] * 10}
    assert list(checks.violations(record)) == []


@pytest.mark.parametrize(
    ("change", "violation"),
    [
        ({"over": OVER.replace("on b", "on a")}, "a wrong cause"),
        ({"over": OVER.replace("SIGKILL", "SIGTERM")}, "a wrong cause"),
        ({"over": ""}, "no cause names the killed worker"),
        ({"resuming": ""}, "follows no rescue"),
        ({"first": 1}, "follows no rescue"),
    ],
)
def test_wrong_lines_are_noticed(change, violation):
    assert violation in next(checks.violations(one_kill(**change)))


@pytest.mark.parametrize(
    ("name", "value", "violation"),
    [
        ("weights", "other", "the weights differ"),
        ("calm_weights", "", "were not compared"),
        ("schedule", schedule.draw(1), "0 samples are too few"),
        ("error", "launchers have ended", "launchers have ended"),
        ("usage", {"mover: descriptors": [30 + sample // 5 for sample in range(100)]}, "descriptors has grown"),
    ],
)
def test_wrong_results_are_noticed(name, value, violation):
    record = one_kill()
    setattr(record, name, value)
    assert violation in next(checks.violations(record))


def test_a_node_that_begins_to_serve_the_store_has_no_leak():
    record = one_kill()
    record.usage = {"store_server: descriptors": [6] * 63 + [17] * 39}
    assert not list(checks.violations(record))


def test_a_cut_link_need_not_end_a_round():
    record = one_kill()
    record.blows.append(Blow(15.5, 7, Kind.CUT, "b"))
    assert list(checks.violations(record)) == []


@pytest.mark.parametrize("content", [b"", b'{"program": "sft", "si', b"[]", b'{"program": "\xff"}'])
def test_a_damaged_record_is_named(tmp_path, capsys, content):
    path = tmp_path / "run/record.json"
    path.parent.mkdir()
    path.write_bytes(content)
    assert main(["saved", f"--runs={tmp_path}"]) == 1
    assert capsys.readouterr().err.startswith(f"cannot read {path}: ")


def test_saved_runs_are_compared(tmp_path, capsys):
    def save(record):
        (tmp_path / record.name).mkdir()
        record.save(tmp_path / record.name)

    save(one_kill())
    assert main(["saved", f"--runs={tmp_path}", f"--plot={tmp_path / 'month.svg'}"]) == 1
    assert "no month has run under both launchers" in capsys.readouterr().err
    save(one_kill(side="torchrun", first=2))
    assert main(["saved", f"--runs={tmp_path}"]) == 0
    assert "| 8 s | 0.800 |" in capsys.readouterr().out
