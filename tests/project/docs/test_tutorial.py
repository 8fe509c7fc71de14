"""The tutorial works as it is written, in one shell."""

from __future__ import annotations

import difflib
import os
import sys
from pathlib import Path

import pytest

from tests.project.docs.excerpts import first_missing
from tests.project.docs.pages import TUTORIAL, blocks
from tests.support.paths import ROOT
from tests.support.ports import free_ports


@pytest.mark.slow  # CI runs it through `.ci/run checks`
def test_each_command_prints_what_the_page_shows(jobs):
    (jobs.directory / "examples").symlink_to(ROOT / "examples")
    keyboard = jobs.directory / "keyboard"
    os.mkfifo(keyboard)
    env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PET_START_METHOD": "zygote"}
    env |= {"PET_NO_LEARN_IMPORTS": "1", "PET_PRELOAD_LATER": ""}  # they only save time, and take much on two cores
    shell = jobs.start("shell", "bash", str(keyboard), env=env, directory=jobs.directory)
    ports = dict(zip(("29400", "8080"), map(str, free_ports(2)), strict=True))
    with keyboard.open("w", buffering=1) as typed:
        typed.write("env | sort > before\n")
        for block in blocks(TUTORIAL):
            if block.language == "sh":
                typed.write(block.text.replace("29400", ports["29400"]).replace("8080", ports["8080"]))
            elif block.language == "console":
                lines = block.text.splitlines()
                jobs.until(lambda lines=lines: first_missing(lines, shell.text().splitlines()) is None, str(block))
            if block.language == "console" and "[c] round 2" in block.text:  # a reader needs longer than the start
                jobs.until(lambda: "saved step" in shell.text().rpartition("begins after")[2], "round 2 trains")
        typed.write("env | sort | cmp - before && ! declare -F start_node\n")
    assert shell.ends() == 0, "the tutorial has changed the shell"


def test_the_four_lines_are_all_that_the_script_needs_for_a_rescue():
    shown = blocks("docs/rescue/own-loop.md", "diff")[0]
    plain, rescued = ((ROOT / f"examples/tutorial/{it}.py").read_text().splitlines() for it in ("plain", "rescued"))
    changed = [it[0] + it[2:] for it in difflib.ndiff(plain, rescued) if it[0] in "+-" and it[2:]]
    assert sorted(changed) == sorted(it for it in shown.text.splitlines() if it[0] in "+-")
