"""What the seeds give, and how a failure is shrunk."""

import functools
import re

import msgspec

from tests.lives.history import History
from tests.lives.life import KINDS, LONG_INTERVAL, SHORT_INTERVAL, SUBMITTING, USES, WAYS, Event, Life, draw
from tests.lives.oracle.problem import Problem
from tests.lives.oracle.verdict import Verdict
from tests.lives.programs.habits import HABITS
from tests.lives.programs.habits.habit import FOURTH_SET
from tests.lives.programs.program import Program
from tests.lives.shrinking import shrink
from tests.lives.trial import Trial
from tests.support.paths import ROOT


@functools.cache
def lives():
    return [draw(seed) for seed in range(FOURTH_SET, FOURTH_SET + 400)]


def test_a_seed_repeats_and_its_life_can_be_printed():
    for seed, life in enumerate(lives()[:20], FOURTH_SET):
        assert draw(seed) == life == msgspec.json.decode(msgspec.json.encode(life), type=Life)


def test_the_seeds_have_each_habit_event_and_way():
    assert {habit for life in lives() for habit in life.program.habits} == set(HABITS)
    assert {event.kind for life in lives() for event in life.events} == set(KINDS)
    assert {life.use for life in lives()} == {"", *USES}
    assert {life.way for life in lives()} == set(WAYS)
    assert len({(life.program.driver, life.program.has("fsdp2"), life.nodes) for life in lives()}) == 3 * 2 * 2
    assert {1 + sum(event.kind in SUBMITTING for event in life.events) for life in lives()} == {1, 2, 3, 4}


def test_two_thirds_have_unsaved_steps():
    with_gaps = [life for life in lives() if life.interval in (LONG_INTERVAL, SHORT_INTERVAL)]
    assert 0.6 < len(with_gaps) / len(lives()) < 0.73


def test_each_habit_changes_its_script():
    for life in lives()[:60]:
        source = life.program.source()
        compile(source, "train.py", "exec")
        assert [habit for habit in life.program.habits if life.program.minus(habit).source() == source] == []


def test_each_piece_has_a_slot():
    texts = [path.read_text() for path in (ROOT / "tests/lives/programs").glob("*.py.in")]
    texts += [code for habit in HABITS.values() for code in habit.code.values()]
    slots = set(re.findall(r"@(\w+)", "\n".join(texts)))
    assert {slot for habit in HABITS.values() for slot in habit.code} <= slots


def test_a_failure_is_shrunk_to_what_it_needs():
    def try_life(life):
        fails = life.program.has("rotation") and Event("copy_folder") in life.events
        return Trial(life, History(), Verdict([Problem("weights" if fails else "another rule", "")]))

    stop = Event("sigterm_all", 0, 9, "begin")
    events = (Event("lose_host", 0, 3, "begin"), stop, Event("copy_folder"), Event("exception", 0, 20, "begin"))
    life = Life(Program("loop", ("dropout", "ema", "checkpoints", "rotation")), events, nodes=2, way="latest")
    smallest = Life(Program("loop", ("checkpoints", "rotation")), (stop, Event("copy_folder")))
    assert shrink(try_life(life), try_life).life == smallest
