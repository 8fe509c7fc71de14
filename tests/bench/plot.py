"""Draw the cost of a failure under both launchers as an SVG file, for the README."""

from __future__ import annotations

from pathlib import Path

from tests.bench.failure import FAULTS, PARTS

NAMES = {"sft": "TRL SFT\nDDP", "torchtitan": "torchtitan\nFSDP2", "deepspeed": "TRL DPO\nDeepSpeed ZeRO-1"}
SIDES = {"torchrun": "torchrun", "ours": "rdzvrun --rescue"}
NEEDED = ("torchrun", "ours")
COLOURS = ("#bf8700", "#2da44e", "#0969da", "#afb8c1")  # of PARTS
GAP = 0.6  # between two programs, in rows


def draw(costs, path: Path) -> bool:
    """Write the plot of the programs that have all their costs. Return False if there is none."""
    programs = [it for it in NAMES if all((it, fault, side) in costs for fault in FAULTS for side in NEEDED)]
    if not programs:
        return False
    from matplotlib import figure, rc_context  # only `make bench` installs it

    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "", "font.family": "sans-serif", "font.size": 11}):
        plot = figure.Figure(figsize=(8.5, 1.5 + 1.6 * len(programs)), layout="constrained")
        for axes, fault in zip(plot.subplots(len(FAULTS), sharex=True), FAULTS, strict=True):
            found = {it: {side: cost for side in SIDES if (cost := costs.get((it, fault, side)))} for it in programs}
            _draw_fault(axes, found)
            axes.set_title(fault.capitalize(), loc="left", fontsize=11, fontweight="bold")
        axes.set_xlabel("seconds from the fault until the job is back at its step")
        plot.legend(axes.containers[0], PARTS, loc="outside upper center", ncols=len(PARTS), frameon=False)
        plot.savefig(path, metadata={"Date": None, "Creator": None})
    return True


def _draw_fault(axes, costs):
    """Draw a bar for each side of each program. `costs` is by program and side."""
    ticks = {}
    for at, (program, sides) in enumerate(costs.items()):
        first = len(ticks) + at * GAP
        for offset, (side, cost) in enumerate(sides.items()):
            row, times = first + offset, [cost.seconds[it] for it in PARTS]
            ticks[row] = SIDES[side]
            axes.barh(row, times, 0.8, left=[sum(times[:it]) for it in range(len(times))], color=COLOURS)
            share = 100 * cost.total_s / sides["torchrun"].total_s
            text = f"{cost.total_s:.{int(cost.total_s < 10)}f} s" + f", {share:.0f} %" * bool(offset)
            axes.annotate(text, (cost.total_s, row), (5, 0), textcoords="offset points", va="center")
        beside = {"xycoords": ("axes fraction", "data"), "textcoords": "offset points", "va": "center"}
        axes.annotate(NAMES[program], (0, first + (len(sides) - 1) / 2), (-245, 0), **beside)
    axes.set_yticks(list(ticks), list(ticks.values()), color="#57606a")
    axes.tick_params(axis="y", length=0)
    axes.invert_yaxis()
    axes.margins(x=0.1)
    axes.spines[["top", "right"]].set_visible(False)
