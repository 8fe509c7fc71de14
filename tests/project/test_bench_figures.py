"""The arithmetic that turns the marks of the benchmark `rescue` into its five figures."""

import pytest

from tests.bench.structures import figures, text
from tests.bench.structures.figures import Figures

STEPS = 6  # in each of two epochs


def marks(*, own_s=0.5, gap_s=0.001, before=(), others_s=0.0):
    """Return the marks of a worker. `before` has the further seconds before the forward pass of some steps."""
    lines, thread_s, process_s = [], 7.0, 9.0

    def mark(label, after_s):
        nonlocal thread_s, process_s
        thread_s, process_s = thread_s + after_s, process_s + after_s
        lines.append(f"1 {label} {thread_s} {process_s} 0\n")

    mark("begin", 0)
    for step in range(1, 2 * STEPS + 1):
        if step % STEPS == 1:
            mark("epoch", 0)
        mark("forward+", gap_s + dict(before).get(step, 0))
        mark("forward-", own_s)
        process_s += others_s
        mark("update+", gap_s)
        mark("update-", own_s)
    return "".join(lines)


def added(rescue, plain=None):
    return figures.added(figures.parse(rescue), figures.parse(plain or marks()))


def test_the_models_own_work_counts_for_no_figure():
    assert added(marks(own_s=3)) == pytest.approx(Figures(0, 0, 0, 0, None, None), abs=1e-9)


def test_a_steady_cost_does_not_count_for_the_start_of_an_epoch():
    assert added(marks(gap_s=0.003))[:4] == pytest.approx((0.004, 0.002, 0, 0.006), abs=1e-9)


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        (1, (0, 0, 0, 0.8)),
        (2, (0, 0, 0, 0.8)),
        (3, (0.1, 0.8, 0, 0)),  # 8 steps are ordinary: 2 to 5, and 8 to 11
        (STEPS, (0.1, 0.8, 0, 0)),
        (STEPS + 1, (0, 0, 0.8, 0)),
        (STEPS + 2, (0, 0, 0.8, 0)),
        (STEPS + 3, (0.1, 0.8, 0, 0)),
    ],
)
def test_a_pause_counts_for_the_part_of_the_run_that_it_is_in(step, expected):
    assert added(marks(before={step: 0.8}))[:4] == pytest.approx(expected, abs=1e-9)


def test_a_pause_of_the_plain_run_does_not_hide_one_of_the_rescue():
    assert added(marks(before={4: 0.2}), marks(before={10: 0.3})).pause_s == pytest.approx(0.2)


def test_other_threads_are_counted_apart():
    run = figures.parse(marks(others_s=0.25))
    assert [(it.others_s, it.rest_s) for it in run.ordinary] == [pytest.approx((0.25, 0.002))] * 8


def test_a_release_is_compared_in_the_training_thread_and_in_all_threads():
    runs = {
        "plain": figures.parse(marks(others_s=0.001)),
        "rescue": figures.parse(marks(gap_s=0.002, others_s=0.004)),
        "0.7": figures.parse(marks(gap_s=0.005, others_s=0.003)),
    }
    row = text.summary({"cell": runs}, set())[-1]
    assert " ".join(row.split()) == "cell 2.0 ms 8.0 ms 0.25 5.0 ms 10.0 ms 0.50"


def test_a_loader_process_counts_its_cpu_without_the_measurement_and_its_greatest_memory():
    loader = "2 memory+ 0.1 0.1 0\n2 memory- 0.2 0.2 {}\n2 memory+ {end} {end} 0\n2 memory- 9 9 5\n"
    found = added(marks() + loader.format(60, end=0.7), marks() + loader.format(20, end=0.3))
    assert found[4:] == pytest.approx((0.4, 40))


def test_a_run_that_was_ended_has_only_the_figures_that_it_has_reached():
    lines = marks().splitlines(keepends=True)
    assert added("") == added("".join(lines[:4]) + "1 upd") == Figures(*[None] * 6)
    assert [it is None for it in added("".join(lines[:16]))[:4]] == [False, False, True, False]


def test_the_limit_of_a_step_is_1_percent_or_3_ms():
    short, long = (figures.limits(figures.parse(marks(own_s=it))) for it in (0.01, 0.499))
    assert (short.step_s, long.step_s) == pytest.approx((0.003, 0.01))
    assert figures.misses(Figures(0.005, 0.1, 0.31, None, 0.0, 31), long) == ["epoch_s", "loader_mb"]
