"""Draw the restart times of public programs as an SVG file, for the README."""

from __future__ import annotations

from pathlib import Path

from tests.bench.public_programs import OWN

TITLES = {"sft": "TRL's SFT script", "torchtitan": "torchtitan's debug model", "deepspeed": "TRL's DPO with DeepSpeed"}
SIDES = {"torchrun": ("torchrun", "#8c959f"), "ours": ("rdzvrun", "#2da44e")}


def draw(cases, path: Path) -> bool:
    """Write the plot. Return False if the cases have no complete measurement."""
    rows = {
        title: case
        for name, title in TITLES.items()
        for case in cases
        if case.title.startswith(f"public, {name}, ") and case.values.keys() >= SIDES.keys()
    }
    if not rows:
        return False
    from matplotlib import figure, rc_context  # only `make bench` installs it

    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "", "font.family": "sans-serif", "font.size": 11}):
        plot = figure.Figure(figsize=(8.5, 2.9), layout="constrained")
        axes = plot.subplots()
        for offset, (side, (label, colour)) in zip((-0.2, 0.2), SIDES.items(), strict=True):
            for at, case in enumerate(rows.values()):
                median, values = case.median(side), case.values[side]
                spread = [[median - min(values)], [max(values) - median]]
                axes.barh(at + offset, median, 0.38, xerr=spread, color=colour, label=label * (at == 0))
                axes.annotate(
                    f"{median:.1f} s", (max(values), at + offset), (5, 0), textcoords="offset points", va="center"
                )
        own = [
            case.median(OWN) for name in TITLES for case in cases if f" {name}:" in case.title and OWN in case.values
        ]
        axes.barh([at + 0.2 for at in range(len(own))], own, 0.38, color="#0f5323", label=f"of which {OWN}")
        axes.set_yticks(range(len(rows)), list(rows))
        axes.set_xlabel("seconds from a killed worker to the next training step (median and range)")
        axes.invert_yaxis()
        axes.margins(x=0.08)
        axes.spines[["top", "right"]].set_visible(False)
        plot.legend(loc="outside upper center", ncols=3, frameon=False)
        plot.savefig(path, metadata={"Date": None, "Creator": None})
    return True
