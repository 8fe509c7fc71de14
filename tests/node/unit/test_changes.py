"""A line names what has changed between two rounds, and an outage repeats no traceback."""

from pathlib import Path

import pytest

import rdzv
from rdzv.node.agent.facts import RescueNews, RescueWord, WorkersGone
from rdzv.node.agent.model import Ended
from rdzv.node.agent.orders import Exit
from rdzv.node.cli.options import parse
from rdzv.node.launcher.description import Describer
from rdzv.node.output.folding import Folding
from rendezvousd.common.model import Outcome
from rendezvousd.common.verdicts import error_of
from tests.node.unit.agent.agent_node import AgentSim, only
from tests.support.job_sim import JobSim, failure


@pytest.mark.parametrize(
    ("path", "named"),
    [("train.py", ["the script train.py"]), ("site/b.py", ["the installation of rendezvousd"]), ("site/a.pyc", [])],
)
def test_new_code_has_another_digest(tmp_path, monkeypatch, path, named):
    monkeypatch.chdir(tmp_path)
    Path("site").mkdir()
    Path("train.py").touch()
    describer = Describer(parse(["train.py"], {}), {})
    monkeypatch.setattr(rdzv, "__path__", ["site"])
    before = describer.code()
    Path(path).write_text("rate = 0.5")
    assert [what for what, digest in describer.code().items() if digest != before[what]] == named


def test_a_round_after_the_success_of_a_node_has_a_warning():
    sim = JobSim("2", max_restarts=1)
    first, second = sim.run("a", "b")
    second.finish()
    sim.report(second)
    first.fail(sim.now, failure())
    sim.exchange()
    assert sim.round.notice == "b had succeeded in round 1; all nodes now run the script again"


@pytest.mark.parametrize("differs", ["entry", "submission"])
def test_the_last_line_repeats_that_different_jobs_may_have_shared_a_round(differs):
    job = JobSim("2")
    for name in "ab":
        job.join(name, exclusive=False, **{differs: name})
    sim = AgentSim(1)
    sim.opened()
    sim.seat(1, notice=f"another warning\n{job.round.notice}")
    sim.ended(0)
    sim.gone()
    end = only(sim.desired_state(Ended(outcome=Outcome.SUCCEEDED, exit_code=0, may_exit=True), watermark=1), Exit)
    assert end.text == f"job succeeded; warning: {job.round.notice}"


@pytest.mark.parametrize(("words", "after_step"), [(["advanced"], None), (["advanced", "interrupted"], 14)])
def test_a_loop_that_an_exception_has_left_has_not_ended(words, after_step):
    sim = AgentSim(1, watches_work=True).running()
    for word in words:
        sim.receive(RescueNews(round_uid="r1", local_rank=0, word=RescueWord(word)))
    sim.ended(0, 1)
    sim.receive(WorkersGone(round_uid="r1", step=14, reached=14, is_done=True))
    assert sim.running(2).worker_group.after_step == after_step


def traceback(error):
    return f'Traceback (most recent call last):\n  File "train.py", line 1\n{error}\n'


@pytest.mark.parametrize(("error", "is_shown"), [("OSError: no shard-8", False), ("KeyError: log", True)])
def test_a_try_shows_only_a_new_traceback(error, is_shown):
    chained = f"{traceback('TimeoutError')}\nThe above exception was the direct cause of:\n\n{traceback(error)}"
    folding = Folding(error_of(traceback("OSError: no shard-7")))
    shown = [folding.feed(line.encode(), 0.0) for line in f"loading\n{chained}".splitlines(keepends=True)]
    assert b"".join([*shown, folding.end()]).decode() == ("loading\n" + chained if is_shown else "loading\n")
