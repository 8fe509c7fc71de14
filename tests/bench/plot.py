"""Draw the cost of a failure under both launchers as an SVG file, for the README."""

from __future__ import annotations

from pathlib import Path

from tests.bench.rescue import FAULTS, PARTS, title_of

NAMES = {"sft": "SFT, DDP", "torchtitan": "torchtitan, FSDP2", "deepspeed": "DPO, DeepSpeed"}
SIDES = {"torchrun": "torchrun", "ours": "rdzvrun --rescue"}
COLOURS = ("#bf8700", "#2da44e", "#0969da", "#8c959f")  # of PARTS


def draw(cases, path: Path) -> bool:
    """Write the plot. Return False if the cases have no complete measurement."""
    by_title = {case.title: case for case in cases if case.values.keys() >= SIDES.keys()}
    if any(title_of(name, fault, part) not in by_title for name in NAMES for part in PARTS for fault in FAULTS):
        return False
    from matplotlib import figure, rc_context  # only `make bench` installs it

    rows = [(name, side) for name in NAMES for side in SIDES]
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "", "font.family": "sans-serif", "font.size": 11}):
        plot = figure.Figure(figsize=(8.5, 5.6), layout="constrained")
        for axes, fault in zip(plot.subplots(len(FAULTS), sharex=True), FAULTS, strict=True):
            for row, (name, side) in enumerate(rows):
                times = [by_title[title_of(name, fault, part)].median(side) for part in PARTS]
                for at, (part, colour) in enumerate(zip(PARTS, COLOURS, strict=True)):
                    is_first = (row, fault) == (0, FAULTS[0])
                    axes.barh(row, times[at], 0.7, left=sum(times[:at]), color=colour, label=part * is_first)
                parts = " + ".join(f"{it:.1f}" for it in times)
                text = f"{sum(times):.1f} s = {parts}" if side == "ours" else f"{sum(times):.0f} s"
                axes.annotate(text, (sum(times), row), (5, 0), textcoords="offset points", va="center")
            axes.set_yticks(range(len(rows)), [f"{NAMES[name]}: {SIDES[side]}" for name, side in rows])
            axes.set_title(fault, loc="left", fontsize=11)
            axes.invert_yaxis()
            axes.margins(x=0.08)
            axes.spines[["top", "right"]].set_visible(False)
        axes.set_xlabel("seconds from the fault until the job is back at its step")
        plot.legend(loc="outside upper center", ncols=len(PARTS), frameon=False)
        plot.savefig(path, metadata={"Date": None, "Creator": None})
    return True
