"""Reads the steps that a rescued training has logged."""

from itertools import groupby


def steps(jobs):
    """Return the steps of each round that has made any."""
    path = jobs.directory / "steps"
    lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
    return [[int(step) for _, step in group] for _, group in groupby(lines, key=lambda it: it[0])]


def reach(jobs, step):
    jobs.until(lambda: any(step in it for it in steps(jobs)), f"step {step}")
