"""Each rule of the oracle finds its fault in a written history, and accepts the right one beside it."""

import re

import pytest

from tests.lives.history import Happening, History, Job, Report, Statement
from tests.lives.life import Event
from tests.lives.oracle.excuses import EXCUSES
from tests.lives.oracle.verdict import BrokenProgram, evaluate
from tests.lives.programs.program import Program
from tests.support.paths import ROOT

LOOP = Program("loop", ("checkpoints", "own_resume"))
USES = [2] * 72
STATED = Statement(worker=3, host=8, written_step=2)


def steps(first, last, *, loaded=0, weights="right", **where):
    reports = [Report("start", 0, loaded, **where)]
    for step in range(first, last + 1):
        reports += [Report("begin", 0, step, **where), Report("updated", 0, step, weights=weights, **where)]
    return reports


def end(weights=("right", "right"), uses=USES, ema="right", files=None, **where):
    ranks = enumerate(weights)
    reports = [
        Report("finished", 0, 36, rank, weights=it, uses=uses, values={"ema": ema}, **where) for rank, it in ranks
    ]
    return [*reports, Report("exit", 0, 0, files=files or {"final.pt": ["right"]}, **where)]


def reference(_, starts):
    weights = "right" if len(starts) == 1 else f"resumed at {starts[-1].step}"
    return [Job("reference", reports=end((weights, weights)), codes=[0])]


def verdict_of(reports, kind="last_restart_fails", stated=STATED, **fields):
    """The first job ends in step 15, and the second one has these reports."""
    happening = Happening(Event(kind), Report("begin", 0, 15), stated)
    first = Job("main", reports=steps(1, 15), happenings=[happening], codes=[1])
    return evaluate(LOOP, History([first, Job("main", reports=reports, **{"codes": [0]} | fields)]), reference)


@pytest.mark.parametrize(
    ("result", "rules"),
    [
        (end(), []),
        (end(("other", "other")), ["weights"]),
        (end(("right", "other")), ["replicas", "weights"]),
        (end(uses=[1, 3, *USES[2:]]), ["samples"]),
        (end(ema="other"), ["values"]),
        (end(files={"final.pt": ["other"]}), ["files"]),
        (end(files={"step10.pt": ["old"]}), ["further files", "missing files"]),
        (end(files={"final.pt": ["right"], "step10.pt": ["old"]}), ["further files"]),
        ([], ["no result"]),
        (end(("right",)), ["no result"]),
    ],
)
def test_a_success_has_the_result_of_the_plain_run(result, rules):
    assert verdict_of(steps(13, 36) + result).rules == rules


def test_after_a_resize_the_samples_count_and_the_weights_do_not():
    line = "This epoch may repeat or leave out some samples"

    def resized(uses, console=""):
        return verdict_of(steps(13, 36, world=1) + end(("other",), uses, world=1), console=console)

    assert resized(USES).rules == []
    assert resized([1, 3, *USES[2:]]).rules == ["other samples"]
    assert resized([1, 3, *USES[2:]], line).excuses == ["resized epoch"]
    assert resized([0, 4] * 36, line).rules == ["samples"]
    assert resized([1] * 72, line).rules == ["samples"]


@pytest.mark.parametrize(
    ("habits", "uses", "rules"),
    [
        (("shuffle_buffer",), [1, 2, 1, 1], []),
        (("shuffle_buffer",), [2, 2, 1, 0], ["other samples"]),
        ((), [1, 2, 1, 1], ["other samples"]),
    ],
)
def test_only_a_shuffle_that_a_resize_changes_may_begin_its_last_epoch_with_other_samples(habits, uses, rules):
    program = Program("trainer", ("stream", *habits))
    history = History([Job("main", reports=steps(1, 36, world=1) + end(("other",), uses, world=1), codes=[0])])
    plain = [Job("reference", reports=end(uses=[2, 1, 1, 1]), codes=[0])]
    assert evaluate(program, history, lambda *_: plain).rules == rules


def test_the_own_resume_is_a_reference_only_for_a_job_that_went_back_to_it():
    result = end(["resumed at 10"] * 2)
    assert verdict_of(steps(11, 36, loaded=10) + result, "kill_all_hosts").rules == []
    assert verdict_of(steps(13, 36, loaded=10) + result, "kill_all_hosts").rules == ["weights"]


@pytest.mark.parametrize(("kind", "first"), [("last_restart_fails", 12), ("sigterm_all", 16), ("kill_all_hosts", 3)])
def test_no_more_steps_are_repeated_than_stated(kind, first):
    assert verdict_of(steps(first, 36) + end(), kind).rules == []
    assert verdict_of(steps(first - 1, 36) + end(), kind).rules == ["repeats"]


def test_a_job_may_go_back_to_the_snapshot_that_its_status_names():
    stated = Statement(worker=3, written_step=2, memory_step=8)
    assert verdict_of(steps(9, 36) + end(), stated=stated).rules == []
    assert verdict_of(steps(8, 36) + end(), stated=stated).rules == ["repeats"]


def test_an_empty_status_does_not_excuse_the_loss_of_all_steps():
    assert verdict_of(steps(1, 36) + end(), stated=Statement()).rules == ["repeats"]


def test_each_restart_needs_an_event():
    assert verdict_of(steps(13, 36, round=3) + end(round=3)).rules == ["restarts"]


def test_a_run_does_not_get_steps_that_it_has_not_trained():
    assert verdict_of(steps(17, 36) + end()).rules == ["skips"]


@pytest.mark.parametrize(("weights", "rules"), [("right", []), ("other", ["behind checkpoint"])])
def test_steps_behind_a_loaded_checkpoint_are_repeated_exactly(weights, rules):
    assert verdict_of(steps(13, 36, loaded=14, weights=weights) + end()).rules == rules


@pytest.mark.parametrize(("act", "rules"), [("evaluate", ["only copy"]), ("delete_rescues", [])])
def test_the_only_copy_stays_unless_the_person_deletes_it(act, rules):
    assert verdict_of(steps(1, 36) + end(), acts=[act]).rules == rules


def test_an_excuse_needs_its_line_and_its_circumstance():
    reports = steps(5, 36) + end()
    line = "the snapshot of step 12 is not used"
    assert verdict_of(reports, acts=["damage_rescue"]).rules == ["repeats"]
    assert verdict_of(reports, console=line).rules == ["repeats"]
    excused = verdict_of(reports, acts=["damage_rescue"], console=line)
    assert (excused.rules, excused.excuses) == ([], ["damaged file"])


def test_a_sound_program_succeeds_in_its_own_folder():
    assert verdict_of(steps(13, 20), codes=[1]).rules == ["fails"]
    assert verdict_of(steps(13, 20), codes=[-9], has_hung=True).rules == ["hangs"]
    assert verdict_of(steps(13, 36) + end(), foreign_changes=["copy/x"]).rules == ["foreign files"]


@pytest.mark.parametrize(("code", "rounds", "rules"), [(1, 4, []), (0, 4, ["hides a bug"]), (1, 11, ["repeats a bug"])])
def test_a_bug_ends_the_job(code, rounds, rules):
    history = History([Job("main", reports=steps(1, 9, round=rounds), codes=[code])])
    program = Program("loop", ("bug_at_one_step",))
    assert evaluate(program, history, lambda *_: [Job("reference", codes=[1])]).rules == rules
    with pytest.raises(BrokenProgram):
        evaluate(program, history, reference)


@pytest.mark.parametrize(("first", "rules"), [(1, []), (16, ["hides a bug"])])
def test_a_new_start_with_fewer_workers_may_end_before_the_bug(first, rules):
    def plain(_, starts):
        return [Job("reference", codes=[starts[0].world - 1])]

    job = Job("main", reports=steps(first, 29, world=1), codes=[0])
    assert evaluate(Program("loop", ("bug_at_one_step",)), History([job]), plain).rules == rules


@pytest.mark.parametrize(("rounds", "rules"), [(12, []), (13, ["repeats a bug"])])
def test_a_bug_is_blamed_on_the_rescue_only_once(rounds, rules):
    job = Job("main", reports=steps(5, 9, round=rounds), codes=[1], console="the rescue is taken back")
    program = Program("loop", ("bug_at_one_step",))
    assert evaluate(program, History([job]), lambda *_: [Job("reference", codes=[1])]).rules == rules


@pytest.mark.parametrize("excuse", EXCUSES, ids=lambda excuse: excuse.name)
def test_each_excuse_has_a_place_in_the_manual(excuse):
    page, _, anchor = excuse.manual.partition("#")
    headings = re.findall(r"^#+ (.*)", (ROOT / "docs" / page).read_text(), re.MULTILINE)
    assert anchor in ["", *(heading.lower().replace(" ", "-") for heading in headings)]


def test_the_oracle_imports_none_of_our_code():
    for path in (ROOT / "tests/lives/oracle").glob("*.py"):
        assert not re.search(r"(from|import) (rdzv|rendezvousd)", path.read_text()), path


@pytest.mark.parametrize(
    ("habits", "console", "rules"),
    [
        (("saves_at_sigterm", "ends_by_break"), "the last step was not saved", []),
        (("saves_at_sigterm", "ends_by_break"), "", ["repeats"]),
        (("saves_at_sigterm",), "the last step was not saved", ["repeats"]),
    ],
)
def test_an_own_stop_may_miss_its_step_only_before_a_later_line(habits, console, rules):
    stop = Happening(Event("sigterm_all"), Report("begin", 0, 15), STATED)
    first = Job("main", reports=steps(1, 15), happenings=[stop], codes=[143], console=console)
    second = Job("main", reports=steps(13, 36) + end(), codes=[0], console="resuming from the snapshot of step 12")
    program = Program("loop", (*LOOP.habits, *habits))
    assert evaluate(program, History([first, second]), reference).rules == rules


@pytest.mark.parametrize(
    ("habits", "first_step", "rules"),
    [(("ends_by_break",), 15, []), (("ends_by_break",), 14, ["repeats"]), ((), 15, ["repeats"])],
)
def test_an_own_stop_before_a_later_line_may_repeat_one_step_without_a_line(habits, first_step, rules):
    stop = Happening(Event("sigterm_all"), Report("begin", 0, 15), STATED)
    first = Job("main", reports=steps(1, 15), happenings=[stop], codes=[143])
    second = Job("main", reports=steps(first_step, 36) + end(), codes=[0])
    program = Program("loop", (*LOOP.habits, "saves_at_a_stop", *habits))
    assert evaluate(program, History([first, second]), reference).rules == rules


ASIDE = "warning: --rescue steps aside: the script changes best.pt before a training. Give\nround 1 is over"


@pytest.mark.parametrize(
    ("habits", "console", "first_step", "rules"),
    [
        (("baseline_is_first_best",), ASIDE, 1, []),
        (("baseline_is_first_best",), "", 1, ["repeats"]),
        (("baseline_is_first_best",), ASIDE, 13, ["resumes aside"]),
        ((), ASIDE, 1, ["steps aside"]),
    ],
)
def test_stepping_aside_needs_its_line_and_its_habit_and_takes_no_saved_step(habits, console, first_step, rules):
    fault = Happening(Event("last_restart_fails"), Report("begin", 0, 15), STATED)
    first = Job("main", reports=steps(1, 15), happenings=[fault], codes=[1])
    second = Job("main", reports=steps(first_step, 36, round=2) + end(round=2), codes=[0], console=console)
    assert evaluate(Program("loop", habits), History([first, second]), reference).rules == rules
