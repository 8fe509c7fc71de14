"""The figures of cells, as lines for people."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from tests.bench.structures import figures, healthy
from tests.bench.structures.figures import Figures, Run, mean

TITLES = ("mean step", "longest pause", "epoch's start", "before step 2", "loader CPU", "loader memory")
_FORMS = ((1e3, "{:.1f} ms"), (1e3, "{:.0f} ms"), (1, "{:.2f} s"), (1, "{:.2f} s"), (1, "{:.2f} s"), (1, "{:.0f} MB"))
LEGEND = """\
CPU time of rank 0's training thread, without the model's forward pass, backward pass and optimizer. The loader figures
are those of the median process in one epoch. ! marks a figure over its limit. "all threads" is the mean step with the
worker's other threads."""


def _row(name: str, texts: list[str] | tuple[str, ...]) -> str:
    return f"  {name:<20}" + "".join(f"{it:>15}" for it in texts)


def _texts(found: Figures, most: Figures | None = None) -> list[str]:
    missed = figures.misses(found, most) if most else []
    return [
        "-" if it is None else "! " * (name in missed) + form.format(it * factor)
        for name, it, (factor, form) in zip(Figures._fields, found, _FORMS, strict=True)
    ]


def _details(side: str, run: Run) -> str:
    rest = [1e3 * it.rest_s for it in run.ordinary]
    return (
        f"  {side}: {len(rest)} ordinary steps, median {median(rest):.1f} ms, "
        f"mean of the second half {mean(rest[len(rest) // 2 :]):.1f} ms; "
        f"own work {1e3 * mean(it.own_s for it in run.ordinary):.1f} ms; "
        f"other threads {1e3 * mean(it.others_s for it in run.ordinary):.1f} ms"
    )


def of_cell(runs: Mapping[str, Run]) -> list[str]:
    """Return the figures of each side of a cell, and their difference if both sides are there."""
    lines = [_row("", TITLES), *(_row(side, _texts(figures.added(run))) for side, run in runs.items())]
    details = [_details(side, run) for side, run in runs.items() if run.ordinary]
    if "plain" in runs and "rescue" in runs:
        most = figures.limits(runs["plain"])
        lines += [
            _row("added", _texts(figures.added(runs["rescue"], runs["plain"]), most)),
            _row("limit", _texts(most)),
        ]
        if longest := sorted(figures.pauses(runs["rescue"], runs["plain"]), reverse=True)[:8]:
            details.append("  longest pauses: " + ", ".join(f"{1e3 * s:.0f} ms in step {at}" for s, at in longest))
    return lines + details


def summary(cells: Mapping[str, Mapping[str, Run]], unfinished: set[str]) -> list[str]:
    """Return a row with what --rescue adds to each of these cells, which have both sides."""
    lines = [_row("--rescue adds", (*TITLES, "all threads", "to a step of"))]
    for name, runs in cells.items():
        plain, rescue = runs["plain"], runs["rescue"]
        all_s = figures.step_cost(rescue, plain).all_s
        more = [f"{1e3 * all_s:.1f} ms" if rescue.ordinary else "-", f"{1e3 * figures.whole_step_s(plain):.1f} ms"]
        texts = _texts(figures.added(rescue, plain), figures.limits(plain))
        lines.append(_row(name, texts + more) + "  ! out of time" * (name in unfinished))
    return [*lines, LEGEND, *_against_release(cells), *_of_healthy_jobs(cells)]


def _of_healthy_jobs(cells: Mapping[str, Mapping[str, Run]]) -> list[str]:
    rows = []
    for name, runs in cells.items():
        for side, run in runs.items():
            if side != "plain" and (costs := healthy.costs(run, runs["plain"])) is not None:
                texts = [f"{1e3 * costs.saved_s:.0f} ms", f"{1e3 * costs.unsaved_s:.2f} ms"]
                texts += [f"{costs.month_share:.3%}", f"{costs.background_share:.3%}"]
                rows.append(_row(name.replace("-healthy", "") if side == "rescue" else f"  with {side}", texts))
    titles = ("saved step", "unsaved step", "of a month", "watchers")
    return ["", _row("a healthy job pays", titles), *rows] if rows else []


def _against_release(cells: Mapping[str, Mapping[str, Run]]) -> list[str]:
    rows = []
    for name, runs in cells.items():
        present = figures.step_cost(runs["rescue"], runs["plain"])
        for release in runs.keys() - {"plain", "rescue"}:
            texts = []
            for now_s, then_s in zip(present, figures.step_cost(runs[release], runs["plain"]), strict=True):
                ratio = f"{now_s / then_s:.2f}" if min(now_s, then_s) > 0 else "-"
                texts += [f"{1e3 * now_s:.1f} ms", f"{1e3 * then_s:.1f} ms", ratio]
            rows.append(_row(name, texts))
    titles = ("training thread", "the release", "ratio", "all threads", "the release", "ratio")
    return ["", _row("added to a step", titles), *rows] if rows else []
