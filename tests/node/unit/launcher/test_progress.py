"""What workers report with rdzv.progress() and rdzv.phase(), through the shared page, to the values that people see."""

from __future__ import annotations

import gc
import os
import random
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.api import reporting
from rdzv.node.launcher.watch.pages import BASE, Pages
from rdzv.page import mine
from rdzv.page.layout import PATH, VERSION, Word
from rendezvousd.common.model import Progress
from rendezvousd.core.diagnosis import stragglers as core
from rendezvousd.rpc.convert_progress import read_end, read_progress
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import progress_pb


class Node:
    """The pages of two workers. `worker` makes this process one of them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self.pages = Pages()
        self.paths = self.pages.open("r1", 2)

    def worker(self, local_rank: int) -> None:
        self._monkeypatch.setenv(PATH, self.paths[local_rank])
        self._monkeypatch.setattr(reporting, "_reporter", reporting._Reporter())
        mine.forget()

    def progress(self) -> Progress:
        found = self.pages.progress()
        assert found is not None
        return found


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    made = Node(monkeypatch)
    yield made
    made.pages.close()
    mine.forget()


def test_a_node_reports_the_worker_that_is_behind_and_the_slowest_one(node: Node) -> None:
    assert node.pages.progress() is None, "nothing was reported"
    node.worker(0)
    for step in range(30):
        reporting.progress(step=step, seconds=0.1, loss=1 / 3, name="a\nb")
    node.worker(1)
    for step in range(25):
        reporting.progress(step=step, seconds=9.0 if step < 5 else 0.3)
    found = node.progress()
    assert (found.workers, found.step, found.slowest) == (2, 24, 1)
    assert found.slowest_s == pytest.approx(0.3), "only the last 20 steps count"
    assert found.step_s == pytest.approx(0.2)
    assert found.facts == {"loss": "0.33333", "name": "a b"}


def test_a_worker_that_goes_on_keeps_its_page_and_reports_again(node: Node) -> None:
    node.worker(1)
    reporting.progress(step=7, done=True)
    new, kept = node.pages.open("r2", 2, keep={1})
    assert (kept, os.path.exists(kept)) == (node.paths[1], True)
    assert (new != node.paths[0], os.path.exists(new), os.path.exists(node.paths[0])) == (True, True, False)
    assert node.pages.progress() is None, "nothing was reported in this round"
    reporting.enter_round()
    reporting.progress(step=8)
    assert node.progress().step == 8


def test_steps_of_an_optimizer_have_a_time_but_no_number(node: Node) -> None:
    """Their numbers would begin at 0 after each restart, as if there was no progress."""
    node.worker(0)
    for _ in range(3):
        reporting.report_optimizer_step()
    found = node.progress()
    assert (found.workers, found.step, found.step_s > 0) == (1, None, True)


def test_steps_of_an_optimizer_do_not_count_in_a_script_that_reports_its_own(node: Node) -> None:
    node.worker(0)
    words = node.pages.of_workers[0].words
    reporting.report_optimizer_step()
    with reporting.phase("evaluation"):
        pass
    reporting.report_optimizer_step()
    before = words.tolist()
    reporting.report_optimizer_step()
    assert words.tolist() != before, "a phase alone is no report of a step"
    reporting.progress(step=7)
    before = words.tolist()
    reporting.report_optimizer_step()
    assert words.tolist() == before


def test_a_worker_that_was_done_may_train_again(node: Node) -> None:
    node.worker(0)
    for done in (True, True, False, True):
        reporting.progress(step=1, done=done)
        assert node.pages.of_workers[0].words[Word.DONE] == done


def test_phases_are_nested_and_end_with_their_block(node: Node) -> None:
    node.worker(0)
    with reporting.phase("evaluation"):
        with reporting.phase("checkpoint", timeout=600):
            assert node.progress().phase == "checkpoint"
        assert node.progress().phase == "evaluation"
    assert node.progress().phase == ""
    with pytest.raises(KeyError), reporting.phase("evaluation"):
        raise KeyError
    assert node.progress().phase == ""


def test_the_time_of_a_phase_is_not_the_time_of_a_step(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    monkeypatch.setattr(time, "monotonic_ns", lambda: now)
    node.worker(0)
    for step in range(10):
        now += 10**9
        reporting.progress(step=step)
        if step % 2:
            with reporting.phase("checkpoint"):
                now += 10**12
    assert node.progress().step_s == 1.0


@pytest.mark.forked
def test_a_forked_child_reports_for_its_worker(node: Node) -> None:
    node.worker(0)
    reporting.progress(step=1)
    child = os.fork()
    if not child:
        reporting.progress(step=2)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert node.progress().step == 2


def test_without_a_launcher_nothing_happens(monkeypatch: pytest.MonkeyPatch, node: Node) -> None:
    def as_process_with(path: str) -> None:
        monkeypatch.setenv(PATH, path)
        monkeypatch.setattr(reporting, "_reporter", reporting._Reporter())
        mine.forget()
        reporting.progress(step=1, loss=2)
        with reporting.phase("checkpoint"):
            pass

    as_process_with("")
    as_process_with("/missing")
    node.pages._pages[0].words[Word.VERSION] = VERSION + 1
    as_process_with(node.paths[0])
    assert node.pages.progress() is None, "another version has other words"


def test_wrong_values_are_named(node: Node) -> None:
    node.worker(0)
    with pytest.raises(TypeError, match=r"step: need an integer, got 1\.5"):
        reporting.progress(step=1.5)  # type: ignore[arg-type]
    with (
        pytest.raises(ValueError, match="timeout: need a number of seconds above 0, got 0"),
        reporting.phase("x", timeout=0),
    ):
        pass


def test_pages_end_with_their_round(node: Node) -> None:
    old = node.paths
    new = node.pages.open("r2", 3)
    assert [os.path.exists(path) for path in (*old, *new)] == [False, False, True, True, True]
    assert all(path.startswith(BASE) for path in new)
    os.unlink(new[0])
    node.pages.close()
    assert not os.path.exists(os.path.dirname(new[0]))


# ------------------------------------------------------------------------------------------------------- the daemon


def heartbeat(**values: Any) -> bytes:
    return pb.NodeReport(progress=pb.Progress(**values)).SerializeToString()


def test_only_progress_may_follow_the_known_part_of_a_report() -> None:
    assert read_end(b"") == (None, b"")
    found, _ = read_end(heartbeat(workers=1, step=7, facts={"loss": "1"}))
    assert found is not None
    assert (found.step, found.facts) == (7, {"loss": "1"})
    with pytest.raises(ValueError, match="other fields"):
        read_end(heartbeat(workers=1) + pb.NodeReport(outcome_seen="x").SerializeToString())
    with pytest.raises(ValueError, match="other fields"):
        read_end(heartbeat(phase="x" * 9000))


@given(st.binary(max_size=60))
def test_any_bytes_are_progress_or_refused(data: bytes) -> None:
    try:
        read_end(data)
    except ValueError:
        return


def test_a_report_that_no_worker_can_make_is_cut() -> None:
    huge = pb.Progress(workers=2**32 - 1, slowest_local_rank=2**32 - 1, phase="p\n" * 10_000)
    huge.facts.update({f"{number}{'x' * 1000}": "v" * 1000 for number in range(1000)})
    found = read_progress(huge)
    assert (found.workers, found.slowest, len(found.facts)) == (4096, 4096, 64)
    assert all(len(text) <= 256 and "\n" not in text for text in (found.phase, *found.facts, *found.facts.values()))


def test_the_greatest_numbers_are_shown() -> None:
    most = 2**64 - 1
    read = read_progress(pb.Progress(step=most, idle_ms=most, step_us=most, slowest_step_us=most))
    assert progress_pb(read, age_s=1e6).idle_ms > 2**52


@pytest.fixture
def of() -> Callable[..., Progress]:
    return lambda step_s, slowest_s=0.0: Progress(
        workers=8, step=1, idle_s=0.0, step_s=step_s, slowest=3, slowest_s=slowest_s or step_s
    )


def test_a_straggler_is_much_slower_than_the_median(of: Callable[..., Progress]) -> None:
    assert core.straggler({}) is None
    assert core.straggler({0: of(0.0)}) is None
    assert core.straggler({0: of(1.0), 1: of(1.1), 2: of(1.0)}) is None, "a small difference is noise"
    assert core.straggler({0: of(1.0), 1: of(1.1, 1.5), 5: of(1.0)}) == core.Straggler(1, 3, 1.5)


@pytest.mark.parametrize("seed", range(50))
def test_a_page_full_of_nonsense_does_no_harm(node: Node, seed: int) -> None:
    chance = random.Random(seed)
    for page in node.pages._pages:
        for index in range(len(page.words)):
            word = chance.choice([-1, 0, 1, -(2**63), 2**63 - 1, chance.randrange(-(2**63), 2**63)])
            page.words[index] = word
        page.words[Word.CHANGED_AT] = page.words[Word.CHANGED_AT] or 1
    read_progress(progress_pb(node.progress()))


def test_a_worker_may_report_while_its_page_is_read(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.worker(0)
    reporting.progress(step=-3, seconds=-1.0)
    later = time.monotonic_ns() + 10**9
    node.pages._pages[0].words[Word.CHANGED_AT] = later
    found = progress_pb(node.progress())
    assert (found.idle_ms, found.step_us, found.HasField("step")) == (0, 0, False)


def test_the_pages_of_a_round_keep_no_descriptor_until_a_garbage_collection(request):
    request.addfinalizer(gc.enable)
    gc.disable()
    pages = Pages()
    request.addfinalizer(pages.close)
    counts = set()
    for number in range(3):
        pages.open(f"round-{number}", 2)
        counts.add(len(os.listdir("/proc/self/fd")))
    assert len(counts) == 1
