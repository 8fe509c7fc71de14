"""Colour and width of the launcher's lines on a terminal."""

from __future__ import annotations

import pytest

from rdzv.node.output.terminal import Terminal


@pytest.fixture(autouse=True)
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm-256color", "COLUMNS": "80", "LINES": "25"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("NO_COLOR", raising=False)


def test_a_line_has_colour_unless_it_is_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "\x1b[1;31mjob [red]failed" in Terminal().styled("job [red]failed", "bold red")
    monkeypatch.setenv("NO_COLOR", "1")
    assert "31m" not in Terminal().styled("job failed", "bold red")
    monkeypatch.delenv("FORCE_COLOR")
    monkeypatch.setenv("TERM", "dumb")
    assert Terminal().styled("job failed", "bold red") == "job failed"


def test_the_width_is_that_of_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "123")
    assert Terminal().width == 123
