"""How a worker's time is split, by the files on its stack."""

from rdzv.page.own_time import activity_of, pause_s, split
from rdzv.rescue.worker.data import resumable_iterable


def test_a_wait_in_an_iterable_of_a_rescued_loop_is_time_for_data():
    activity = activity_of(["/script/reader.py", resumable_iterable.__file__])
    assert split(activity, 100, 0, on_gpu=True) == (100, 100)


def test_in_a_collective_only_the_cpu_time_is_work():
    activity = activity_of(["/lib/threading.py", "/torch/distributed/distributed_c10d.py", "/script/train.py"])
    assert split(activity, 100, 30, on_gpu=False) == (30, 0)
    assert split(activity, 100, 30, on_gpu=True) == (0, 0)


def test_samples_get_rarer_unless_a_round_is_young_or_a_cpu_makes_short_steps():
    assert pause_s(4, 1, on_gpu=True) == pause_s(3600, 0.1, on_gpu=False) == 0.04
    assert pause_s(3600, 0.1, on_gpu=True) == pause_s(3600, 1, on_gpu=False) == 0.15
