"""One bad host does not fail the job: whole jobs with real daemons, launchers and workers."""

from __future__ import annotations

import sys

import pytest

from tests.support.e2e.harness import JobHarness

pytestmark = pytest.mark.torch(False)


def test_suspects_a_host_on_which_the_script_always_fails_sits_out_after_two_rounds_and_the_others_train(
    jobs: JobHarness,
) -> None:
    jobs.daemon()
    good = [jobs.launch(name, "2:3", restarts=3, conf={"last_call_timeout": "10"}) for name in ("a", "b")]
    fails = (sys.executable, "-c", "raise SystemExit(3)")
    bad = jobs.launch("c", "2:3", restarts=3, conf={"last_call_timeout": "10"}, worker=fails, options=("--no-python",))
    world = jobs.world(2)
    assert (set(world.nodes), world.restart, world.round) == ({"a", "b"}, 1, 3)
    for node in good:
        node.prints(r"round 2 is over: .*exited with code 3")
        node.prints(r"\bnode c sits out for 5 s: its workers were again the first")
    jobs.order("finish")
    assert [node.ends() for node in (*good, bad)] == [0, 0, 0]
