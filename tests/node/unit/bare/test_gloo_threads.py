"""The wait for gloo's threads, with a simulated clock and simulated states."""

import pytest

from rdzv.bare import gloo_threads


@pytest.fixture
def waited_s(monkeypatch):
    """Return a function that gives the time of a wait for one thread, from its state at each time."""

    def wait(state_at):
        now = 0.0

        def sleep(seconds):
            nonlocal now
            now += seconds

        monkeypatch.setattr(gloo_threads, "listdir", lambda _: ["7"])
        monkeypatch.setattr(gloo_threads, "_state", lambda _: state_at(now))
        monkeypatch.setattr(gloo_threads, "monotonic", lambda: now)
        monkeypatch.setattr(gloo_threads, "sleep", sleep)
        gloo_threads.wait_until_idle()
        return now

    return wait


def test_a_process_without_gloo_does_not_wait(waited_s):
    assert waited_s(lambda _: b"") == 0


def test_a_thread_that_sleeps_costs_one_pause(waited_s):
    assert waited_s(lambda _: b"S") == pytest.approx(0.001)


def test_a_thread_that_has_slept_for_the_gil_is_awaited(waited_s):
    assert waited_s(lambda now: b"R" if 0 < now < 0.5 else b"S") == pytest.approx(0.5, abs=0.003)


def test_a_thread_that_stays_busy_is_given_up(waited_s):
    assert waited_s(lambda _: b"R") == pytest.approx(3.0, abs=0.002)
