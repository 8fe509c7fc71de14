"""Texts and facts for the end of a process."""

from __future__ import annotations

import signal as signals
from typing import TYPE_CHECKING

from rdzv.node.processes.facts import Learning, PreloadRefused, SlowImport

if TYPE_CHECKING:
    from rdzv.bare.wire import Body


def describe_exit(exit_code: int, signal: int) -> str:
    """Return how a process ended: "exit code 3", "signal 9 (SIGKILL)". `signal` is 0 if no signal ended it."""
    if not signal:
        return f"exit code {exit_code}"
    try:
        return f"signal {signal} ({signals.Signals(signal).name})"
    except ValueError:  # a real-time signal without a name
        return f"signal {signal}"


def about_import(body: Body) -> Learning | PreloadRefused | SlowImport:
    """Return the fact in the spawner's message about an import of the zygote."""
    if body["is"] == "learning":
        return Learning(state=body["state"], not_preloaded=tuple(map(tuple, body["not_preloaded"])))
    if body["is"] == "slow":
        return SlowImport(name=body["name"], after_s=body["after_s"], left_s=body["left_s"])
    return PreloadRefused(text=body["text"] or f"import {body['name']}: {what_ended_it(body)}")


def what_ended_it(body: Body) -> str:
    """Return why the zygote has ended, from the spawner's message."""
    text: str = body["text"] or describe_exit(body["exit_code"], body["signal"])
    return text
