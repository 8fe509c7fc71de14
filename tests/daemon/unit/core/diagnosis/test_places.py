"""Where the ranks were at a timeout, and the cure that this shows."""

import pytest

from rendezvousd.common.model import UNNAMED, Collective, WorkerEvidence
from rendezvousd.common.stacks import recorded_in
from rendezvousd.core.diagnosis import places

pytestmark = pytest.mark.smoke

C10D = "/site-packages/torch/distributed/distributed_c10d.py"
STACKS = {
    "b": (f"barrier ({C10D}:1)", "main (/me/train.py:32)"),
    "g": (f"all_gather ({C10D}:2)", f"all_gather_object ({C10D}:3)", "main (/me/train.py:31)"),
    "r": (f"recv ({C10D}:4)", "main (/me/train.py:40)"),
    "s": ("backward (/site-packages/torch/_tensor.py:5)", "main (/me/train.py:20)"),
    "t": ("tokenize (/me/data.py:7)", "main (/me/train.py:9)"),
    "?": (),
}


def described(letters):
    workers = [WorkerEvidence(rank=rank, stack=STACKS[letter]) for rank, letter in enumerate(letters)]
    return places.describe(workers, len(letters)).split("; ")


def test_ranks_are_grouped_by_the_line_of_the_script_with_the_rarest_first():
    assert described("bbgtbbbg") == [
        "rank 3 is in tokenize at data.py:7",
        "ranks 2, 7 are in all_gather_object at train.py:31",
        "ranks 0-1, 4-6 are in barrier at train.py:32",
    ]
    assert described("bs" * 5000)[0] == "ranks 0, 2, 4, 6, 8, 10 and 4994 more are in barrier at train.py:32"


@pytest.mark.parametrize(
    ("letters", "cure"),
    [
        ("gbbb", places.ONE_RANK.format(rank=0)),
        ("bg", places.ONE_RANK.format(rank=1)),
        ("gsss", places.ONE_RANK.format(rank=0)),
        ("bsss", places.EITHER.format(rank=0)),
        ("ssbb", places.BATCHES),
        ("sb", places.BATCHES),
        ("tbbb", places.RANK_0.format(option="--hang-timeout")),
        ("tsss", places.RANK_0.format(option="--hang-timeout")),
    ],
)
def test_a_usual_mistake_gets_its_cure(letters, cure):
    assert described(letters)[2:] == [cure]


@pytest.mark.parametrize("letters", ["btbb", "ggbb", "rbbb", "gbb?", "bbbb", "t"])
def test_other_places_get_no_cure(letters):
    assert described(letters)[2:] == []


def after_call(rank, line, name):
    pending = Collective(group="0", number=7, name=name, pending=True)
    return WorkerEvidence(rank=rank, stack=(f"<module> (/me/train.py:{line})",), collectives=(pending,))


@pytest.mark.parametrize(
    ("of_rank_0", "cures"),
    [
        ("all_reduce [1]", []),
        ("all_reduce [8]", [places.EITHER.format(rank=0)]),
        ("all_gather [1]", [places.ONE_RANK.format(rank=0)]),
    ],
)
def test_a_rank_that_waits_for_its_gpu_at_another_line_is_blamed_only_for_another_collective(of_rank_0, cures):
    workers = [after_call(0, 51, of_rank_0), after_call(1, 47, "all_reduce [1]"), after_call(2, 47, "all_reduce [1]")]
    assert places.describe(workers, 3).split("; ")[2:] == cures
    assert places.show_different_calls(workers) == bool(cures)


def test_the_watchdog_of_nccl_gives_the_line_of_the_call():
    output = (
        f"[rank0]:[E] Stack trace of the failed collective: \n#0 barrier from {C10D}:1\n#1 main from /me/t.py:8\n\n"
    )
    workers = [WorkerEvidence(rank=0, stack=recorded_in(output)), WorkerEvidence(rank=1, collectives=(UNNAMED,))]
    assert places.describe(workers, 2) == "rank 0 is in barrier at t.py:8; rank 1 is in a collective"
