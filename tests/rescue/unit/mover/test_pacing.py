"""How fast snapshots go to the partners."""

import math
import random
import statistics

import pytest

from rdzv.net.interfaces import speed_of
from rdzv.rescue.storage.mover.throttle import Throttle
from rdzv.rescue.worker.stores.slots.slowdown import CoreTimes, Slowdown, Span, delay_s

GBIT = 1e9 / 8
CPU_S_A_BYTE = 0.65e-9  # of a sender


def rate_of(throttle, link):
    """Return the bytes a second of a long transfer."""
    sent = 0.0
    seconds = 0.0
    for _ in range(500):
        size = throttle.burst_bytes
        took_s = max(size / link, size * CPU_S_A_BYTE)
        seconds += took_s + throttle.pause_s(size, took_s, size * CPU_S_A_BYTE)
        sent += size
    return sent / seconds


@pytest.mark.parametrize(("gbit", "reported"), [(0.2, 10), (1, None), (1, 1), (10, 10), (25, 25)])
def test_a_transfer_takes_a_twentieth_of_the_link_also_if_the_interface_overstates_it(gbit, reported):
    assert rate_of(Throttle(None, reported and reported * GBIT), gbit * GBIT) == pytest.approx(0.05 * gbit * GBIT)


@pytest.mark.parametrize("reported", [100 * GBIT, math.inf, None])
def test_on_a_fast_link_the_sender_takes_a_quarter_of_a_core(reported):
    assert rate_of(Throttle(None, reported), 100 * GBIT) * CPU_S_A_BYTE == pytest.approx(0.25)


def test_a_fast_link_of_unknown_speed_is_idle_for_two_thirds_of_the_time():
    assert rate_of(Throttle(None, None), 5 * GBIT) == pytest.approx(5 * GBIT / 3)


@pytest.mark.parametrize(
    ("folders", "megabits", "expected"),
    [
        pytest.param(["device"], 25000, 25 * GBIT, id="card"),
        pytest.param(["device"], -1, None, id="ENA"),
        pytest.param([], 10000, None, id="veth"),
        pytest.param(["lower_bond0/lower_eth0/device"], 50000, 50 * GBIT, id="VLAN on a bond"),
        pytest.param(["lower_eth0/device", "lower_veth0"], 10000, None, id="bridge"),
    ],
)
def test_only_hardware_has_a_speed(tmp_path, folders, megabits, expected):
    (tmp_path / "speed").write_text(f"{megabits}\n")
    for folder in folders:
        (tmp_path / folder).mkdir(parents=True)
    assert speed_of(tmp_path) == expected


@pytest.mark.parametrize("bandwidth", [1e5, 1e9])
def test_the_users_rate_replaces_both_limits(bandwidth):
    assert rate_of(Throttle(bandwidth, 10 * GBIT), 10 * GBIT) == pytest.approx(bandwidth)


@pytest.mark.parametrize("cost_s", [0.0, 0.1, 0.4])
def test_transfers_rest_if_they_slow_the_steps_down_and_not_for_noise(cost_s):
    rng = random.Random(0)
    slowdown = Slowdown()
    steps = 0
    for _ in range(200):
        during = Span(1, rng.gauss(1, 0.05) + cost_s)
        count = max(1, math.ceil(slowdown.rest_s(0.9, during)))
        slowdown.compare(during, Span(count, sum(rng.gauss(1, 0.05) for _ in range(count))))
        steps += 1 + count
    assert 200 * cost_s / steps < 0.027
    assert steps / 200 < 2.5 + cost_s / 0.014


@pytest.mark.parametrize("step_s", [0.05, 0.2, 0.4])
def test_workers_that_fill_all_cores_soon_lose_little_time_and_their_partners_lag_by_seconds(step_s):
    rng = random.Random(0)
    cost_s = 0.06

    def steps_of(seconds, added_s=0.0):
        count = max(1, math.ceil(seconds / step_s))
        return Span(count, added_s + sum(rng.gauss(step_s, 0.1 * step_s) for _ in range(count)))

    slowdown = Slowdown()
    slowdown.note_delay(cost_s)
    periods_s = []
    for _ in range(100):
        during = steps_of(0.15, cost_s)
        after = steps_of(slowdown.rest_s(0.15, during))
        slowdown.compare(during, after)
        periods_s.append(during.seconds + after.seconds)
    assert cost_s / statistics.mean(periods_s[5:20]) < 0.02
    assert max(periods_s) < 7


@pytest.mark.parametrize(
    ("megabytes", "took_s", "step_s", "delayed_s", "expected"),
    [
        pytest.param(0.1, 0.1, 0.3, 0.02, True, id="tiny, on a crowded host"),
        pytest.param(0.1, 0.01, 0.05, 0.0, False, id="quick steps"),
        pytest.param(10, 0.1, 0.8, 0.002, True, id="small, with a free core"),
        pytest.param(10, 0.1, 0.8, 0.05, False, id="small, on full cores"),
        pytest.param(500, 0.5, 60.0, 0.5, True, id="long steps"),
        pytest.param(50, 0.05, 0.5, 0.0, False, id="large"),
    ],
)
def test_only_a_state_that_costs_little_goes_in_each_step(megabytes, took_s, step_s, delayed_s, expected):
    slowdown = Slowdown()
    slowdown.note_delay(delayed_s)
    assert slowdown.is_negligible(int(megabytes * 1e6), took_s, Span(1, step_s)) == expected


@pytest.mark.parametrize(
    ("ran_s", "waited_s", "expected_s"),
    [
        pytest.param(1.0, 0.0, 0.0, id="a core of its own"),
        pytest.param(0.95, 0.05, 0.05, id="a core with the mover"),
        pytest.param(0.5, 0.5, 0.1, id="a core with another node too"),
        pytest.param(0.02, 0.02, 0.004, id="asleep"),
        pytest.param(0.0, 0.0, 0.05, id="not counted"),
    ],
)
def test_cpu_time_delays_a_training_that_needs_the_core(ran_s, waited_s, expected_s):
    assert delay_s(0.05, Span(1, 1.0), CoreTimes(ran_s, waited_s)) == pytest.approx(expected_s)


def test_steps_that_wait_for_a_gpu_overrule_the_cpu_time_also_beside_an_evaluation():
    slowdown = Slowdown()
    for evaluation_s in (0, 30, 0, 0, 0):
        slowdown.note_delay(19.0)
        slowdown.compare(Span(6, 36.1 + evaluation_s), Span(1, 6.0))
    assert slowdown.rest_s(32.0, Span(6, 36.1)) == 0
