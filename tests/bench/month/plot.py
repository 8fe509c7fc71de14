"""Draws the steps of both launchers over time, for the README."""

import math

from tests.bench.month.programs import NAMES
from tests.bench.month.schedule import FAULTS
from tests.bench.month.tables import LAUNCHERS

COLOURS = {"ours": "#0969da", "torchrun": "#6e7781"}


def draw(ours, peer, path):
    from matplotlib import figure, rc_context  # only `.ci/run bench-month` installs it

    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "", "font.family": "sans-serif", "font.size": 11}):
        plot = figure.Figure(figsize=(8.5, 2.9), layout="constrained")
        axes = plot.subplots()
        _draw_run(axes, peer, alignment="right")
        marks = _draw_run(axes, ours, alignment="center")
        title = f"{NAMES[ours.program]}: the same {FAULTS} injected faults, with a tiny model on CPUs"
        axes.set_title(title, loc="left", fontsize=11, fontweight="bold")
        axes.legend([marks], ["a fault"], loc="lower right", frameon=False, handletextpad=0)
        axes.set(xlabel="minutes", ylabel="step", xlim=(0, None), ylim=(0, 1.15 * ours.schedule.steps))
        axes.spines[["top", "right"]].set_visible(False)
        plot.savefig(path, metadata={"Date": None, "Creator": None})


def _draw_run(axes, record, alignment):
    """Draw its line and its label, and return the marks of its faults."""
    colour = COLOURS[record.side]
    points = []
    for line in record.lines:
        if line.step:
            if points and not math.isclose(line.step, points[-1][1], abs_tol=1):
                points.append((line.at / 60, points[-1][1]))  # it falls back when it resumes
            points.append((line.at / 60, line.step))
    axes.plot(*zip(*points, strict=True), color=colour, linewidth=1.4)
    label = f"{LAUNCHERS[record.side]}: {points[-1][0]:.0f} min"
    axes.annotate(label, points[-1], (0, 5), textcoords="offset points", color=colour, ha=alignment, weight="bold")
    first_blows = {blow.step: blow.at / 60 for blow in reversed(record.blows)}
    return axes.scatter(list(first_blows.values()), list(first_blows), s=12, color="#cf222e", zorder=3)
