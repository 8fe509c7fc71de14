"""How a worker's time is split, by the files on its stack."""

from rdzv.page.own_time import split
from rdzv.rescue.data import resumable_iterable


def test_a_wait_in_an_iterable_of_a_rescued_loop_is_time_for_data():
    assert split(["/script/reader.py", resumable_iterable.__file__], 100, 0, on_gpu=True) == (100, 100)
