"""Saved steps through faults of their places, with the real code. catalogue/ has the simulation.

Invariants:

- Own run: a resumed state is of this run, and only a run that has succeeded is skipped.
- Whole step: a resumed step has its attachments. That is the rule "A shard is whole".
- Furthest step: a round gets the furthest step that has survived, unless an outage outlasts its wait and it says so.
  A later job then gets that step.
- Others stay: no job deletes a step of another run.
- True cost: a dead host costs no more than the job has stated.
- No step waits: the training thread makes no call to storage.
- Folder and bucket give the same steps.
"""

import random
from dataclasses import replace

import pytest

from rdzv.rescue.storage import posting
from rdzv.rescue.storage.core import choice, copying, owner, recognition, retention, waiting
from rdzv.rescue.storage.places import folder, lineages, place
from rdzv.rescue.worker import resuming
from rdzv.rescue.worker.stores.slots import later, pace, writes
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.slots.voter import Voter
from tests.rescue.sim.catalogue.histories import HISTORIES, PLACES, STAGES, History, all_calls, down, drawn, job
from tests.rescue.sim.catalogue.jobs import (
    CRASH,
    DEATH,
    FIRST_DEATH,
    GOES_ON,
    KILL,
    LEAVE,
    LINGERS,
    NOTICE,
    SUCCESS,
    Round,
)
from tests.rescue.sim.catalogue.storage import FAILS, HANGS, KINDS, LONG_OUTAGE, SHORT_OUTAGE, Fault
from tests.support.mutations import mutated
from tests.support.slow import HUNT, SEED, mostly_slow, slow

# For each history and place. A history has thousands of calls, so only `.ci/run hunt` lets all of them fail.
STRIDES = [500, slow(1 if HUNT else 200)]
PAIRS = 40 if HUNT else 5
FIRST_PROBE = "scandir rescues #1"
BEFORE_RECORD_OF_SHARDS = [f"open_file rescues/work/training1.json.new #{count}" for count in (2, 3)]
IN_FIRST_STEPS = "scandir rescues/work/training1.shards/1-1-step-1 #1"
NOTE_OF_SUCCESS = "open_file rescues/.rdzv-runs/.here.json.new #2"


@pytest.mark.parametrize("name", HISTORIES)
def test_one_owner_and_saved_steps_stay_in_folder_and_bucket_alike(name):
    in_folder, in_bucket = (History(HISTORIES[name], kind).play().resumed for kind in PLACES)
    assert in_folder == in_bucket or name == "a full disk and a dead host", "only a bucket is never full"


def test_a_bad_mount_delays_no_resume_from_memory():
    history = History(HISTORIES["a bad mount"], "folder").play()
    assert history.resumed[:3] == [0, 3, 5]
    assert not any("the job waits" in line for line in history.machines.lines)


@pytest.mark.parametrize("kind", PLACES)
@pytest.mark.parametrize("name", ["an outage at a requeue", "an outage at a restart"])
def test_unknown_is_not_absent_so_a_later_job_gets_the_unread_step(name, kind):
    history = History(HISTORIES[name], kind).play()
    assert history.resumed == [0, 0, 9]
    (alert,) = history.machines.alerts
    assert "Transport endpoint is not connected" in alert


@pytest.mark.parametrize("kind", PLACES)
def test_requeues_with_random_ids_get_the_unread_step_too(kind):
    first, second = HISTORIES["an outage at a requeue"]
    third = job(Round(1, NOTICE), nodes=1, disk="same", run_id="third")
    assert History([first, replace(second, run_id="second"), third], kind).play().resumed == [0, 0, 9, 10]


@pytest.mark.parametrize("kind", PLACES)
def test_a_new_run_id_neither_takes_nor_deletes_the_steps_of_a_live_job(kind):
    side_by_side = [job(Round(4, GOES_ON)), down(Round(2, SUCCESS))]
    _, of_other, of_requeue = History(side_by_side, kind).play().resumed
    assert of_other == 0
    assert of_requeue > 0
    with mutated(owner.living_runs, "row.renewed_at >", "0 >"), pytest.raises(AssertionError, match="Own run"):
        History(side_by_side, kind).play()


@pytest.mark.parametrize("kind", PLACES)
def test_a_run_that_has_crashed_before_its_first_write_gets_no_step_of_the_next_run(kind):
    sweep = [job(Round(0, CRASH), disk="same"), down(Round(3, NOTICE), disk="same"), job(Round(2, SUCCESS))]
    assert History(sweep, kind).play().resumed == [0, 0, 0, 3]


def test_a_training_whose_record_has_died_with_its_host_gets_no_step_of_the_next_one():
    requeued = [job(Round(steps, NOTICE), nodes=1, trainings=2) for steps in (3, 1)]
    first_probe = Fault("job0-0", FIRST_PROBE, HANGS)
    history = History(requeued, "folder", [first_probe]).play(meets_faults=True)
    assert history.resumed == [0, 3, 4]
    (unused,) = [line for line in history.machines.lines if "starts afresh" in line]
    assert "the job has a later training, but no files of this one" in unused
    with mutated(recognition.has_twin, "any(", "False and any("), pytest.raises(AssertionError, match="Own run"):
        History(requeued, "folder", [first_probe]).play()


@pytest.mark.parametrize("kind", [SHORT_OUTAGE, LONG_OUTAGE])
@pytest.mark.parametrize("call", BEFORE_RECORD_OF_SHARDS)
def test_a_record_that_the_folder_has_not_taken_outlives_the_host_of_rank_0(call, kind):
    restarts = [job(Round(3, KILL), Round(3, FIRST_DEATH), Round(1, NOTICE))]
    history = History(restarts, "folder", [Fault("job0-0", call, kind)], has_draws=False).play(meets_faults=True)
    assert history.resumed[:3] == [0, 3, 6]


def test_a_node_that_leaves_without_its_mount_hands_over_a_whole_step():
    leaves = [job(Round(3, LEAVE), Round(1, NOTICE))]
    history = History(leaves, "folder", [Fault("job0-1", IN_FIRST_STEPS, LONG_OUTAGE)]).play(meets_faults=True)
    assert history.resumed[:2] == [0, 3]
    assert not history.machines.alerts


def test_the_fetched_end_of_a_training_leaves_the_slots_of_the_next_one():
    history = History(HISTORIES["two trainings"], "bucket").play()
    assert any("in the bucket, at which this training had" in line for line in history.machines.lines)
    assert history.resumed[:2] == [0, 3]


@pytest.mark.parametrize("kind", PLACES)
def test_later_trainings_stay_while_the_gap_before_an_end_is_repeated(kind):
    history = History(HISTORIES["an end in a gap"], kind).play()
    assert history.unsaved_steps
    assert history.resumed[:2] == [0, 8]


def test_later_trainings_stay_while_a_training_without_its_end_is_repeated(monkeypatch):
    monkeypatch.setattr(SlotFiller, "file_now", lambda _: False)
    stages = [job(Round(9, KILL), Round(1, KILL), nodes=1, **STAGES)]
    assert History(stages, "folder").play().resumed[:2] == [0, 8]
    with mutated(later.vacate, "not later.keys", "True"), pytest.raises(AssertionError, match="Furthest step"):
        History(stages, "folder").play()


def test_later_trainings_stay_on_own_disks_after_an_outage_has_cost_an_end():
    stages = [job(Round(3, KILL), Round(1, NOTICE), trainings=2)]
    history = History(stages, "folder", [Fault("job0-1", IN_FIRST_STEPS, SHORT_OUTAGE)], has_draws=False).play(
        meets_faults=True
    )
    assert any("its end is not saved" in line for line in history.machines.lines)
    assert history.resumed[:2] == [0, 3]


def test_a_node_that_cannot_note_a_success_leaves_the_note_of_another_one():
    history = History(HISTORIES["two run ids"], "folder", [Fault("job0-1", NOTE_OF_SUCCESS, FAILS)]).play(
        meets_faults=True
    )
    assert history.resumed == [0, 0, 0, 3]


@pytest.mark.parametrize("options", [{}, {"takes_latest": True}])
def test_a_run_id_that_returns_gets_the_steps_that_have_continued_its_own(options):
    by_first_host = [job(Round(2, NOTICE), nodes=1, run_id=host, **options) for host in "aba"]
    assert History(by_first_host, "folder").play().resumed == [0, 2, 4, 6]


@pytest.mark.parametrize("kind", PLACES)
def test_a_new_run_id_continues_a_job_that_gives_a_last_sign_of_life(kind):
    requeued = [job(Round(4, LINGERS), nodes=1), job(Round(1, NOTICE), nodes=1, run_id="random")]
    assert History(requeued, kind).play().resumed[1] > 0


@pytest.mark.parametrize("slots", [1, slow(2)])
@pytest.mark.parametrize("kind", ["own disks", *PLACES])
def test_few_slots_survive_each_kind_of_fault(monkeypatch, kind, slots):
    monkeypatch.setattr(pace, "slots_that_fit", lambda *_, **__: slots)
    rounds = [Round(12, end) for end in (KILL, FIRST_DEATH, LEAVE, DEATH, CRASH)]
    resumed = History([job(*rounds)], kind).play().resumed[: len(rounds)]
    assert resumed == sorted(set(resumed))


@pytest.mark.timeout(3 * 3600)
@pytest.mark.parametrize("every", STRIDES)
@pytest.mark.parametrize("kind", PLACES)
@pytest.mark.parametrize("name", mostly_slow(HISTORIES))
def test_each_call_fails_in_turn(name, kind, every):
    """Neighbouring calls belong to one operation, so each gets one kind of fault."""
    chance = random.Random(f"{SEED} {name}")
    calls = all_calls(HISTORIES[name], kind)
    assert calls
    for call in calls[chance.randrange(min(every, len(calls))) :: every]:
        print(fault := Fault(*call, chance.choice(KINDS)))
        History(HISTORIES[name], kind, [fault], has_draws=chance.random() < 0.5).play()


@pytest.mark.slow
@pytest.mark.parametrize("kind", PLACES)
@pytest.mark.parametrize("name", HISTORIES)
def test_pairs_of_calls_fail(name, kind):
    chance = random.Random(f"{SEED} {name}")
    calls = all_calls(HISTORIES[name], kind)
    for _ in range(PAIRS):
        print(faults := [Fault(*call, chance.choice(KINDS)) for call in chance.sample(calls, 2)])
        assert History(HISTORIES[name], kind, faults).play().resumed


@pytest.mark.parametrize("seed", range(SEED, SEED + max(4, HUNT // 20)))
def test_random_histories(seed):
    assert drawn(seed).play().resumed


IGNORES_DOUBTS = (waiting.that_matters, "filter(may_hide, doubts)", "[]")
BUGS = {
    "a bad mount ends a training": (
        "a bad mount",
        "folder",
        "Furthest step",
        (
            resuming._Attempt._rejoin,
            "away.folder(stem) if told.is_own else None, is_local, away.doubt_about(stem)",
            "None",
        ),
    ),
    "a blip of the bucket is absence": (
        "a blip at a requeue",
        "bucket",
        "Furthest step",
        (place.ask, "except ABSENT", "except (OSError, Refused)"),
    ),
    "a failed fetch is swallowed": ("a blip of the partner", "bucket", "True cost", IGNORES_DOUBTS),
    "the newest record hides an unread one": (
        "an outage at a requeue",
        "folder",
        "Furthest step",
        (recognition._furthest_of, "if not _known_of(match).is_blind", "if True"),
    ),
    "the newest snapshot hides an unread one": (
        "an outage of the bucket alone",
        "bucket",
        "Furthest step",
        (choice.best_first, "newest_first[0].is_blind", "False"),
    ),
    "a requeue ignores its run id": (
        "two run ids",
        "folder",
        "Own run",
        (owner.recall, "if run and row.run == run", "if False"),
    ),
    "a chain ignores its bucket": (
        "two chains",
        "bucket",
        "Own run",
        (lineages.Lineage._scope, 'self._owner.rescue_dir or ""', '""'),
    ),
    "a success sweeps all runs of its command": (
        "two lineages",
        "bucket",
        "Others stay",
        (retention._why_useless, "not is_same_run or ", ""),
    ),
    "a step writes its index": ("one node", "folder", "No step waits", (posting.post, "= clerk()", "= None")),
    "a node's own disk counts as shared": (
        "one node",
        "own disk",
        "True cost",
        (copying.storage_outlives_host, "nodes > 1", "True"),
    ),
    "a removed snapshot still counts": (
        "a full disk and a dead host",
        "folder",
        "True cost",
        (writes.Writes._note_removal, "not job.present().bucket", "False"),
    ),
    "a shard has no attachments": (
        "an old snapshot",
        "folder",
        "Whole step",
        (Voter._tail, " | self._attachments.data", ""),
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug):
    name, kind, invariant, mutation = BUGS[bug]
    with mutated(*mutation), pytest.raises(AssertionError, match=f"^{invariant}"):
        History(HISTORIES[name], kind).play()


def test_a_snapshot_replaces_a_record_that_a_crash_has_emptied():
    with mutated(folder.Folder.put, ", is_durable=True", ""):
        assert "it is damaged. The copy in the snapshot" in str(
            History(HISTORIES["requeues"], "folder").play().machines.lines
        )
        with (
            mutated(Voter._tail, "self._attachments.descriptions | ", ""),
            pytest.raises(AssertionError, match="Furthest step"),
        ):
            History(HISTORIES["requeues"], "folder").play()
