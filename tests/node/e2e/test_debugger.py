"""A launcher under debugpy, as VS Code starts it."""

from __future__ import annotations

import sys
import time

import psutil
import pytest

from tests.support.e2e.editor import Editor
from tests.support.e2e.harness import JobHarness
from tests.support.ports import free_port

SCRIPT = """\
import os, sys, rdzv
rdzv.progress(1)
print("pid", os.getpid(), sys.argv[1:], sys.path[0] == os.path.dirname(__file__), __name__)
rdzv.progress(2)
"""


@pytest.mark.torch(False)
def test_each_worker_stops_at_its_breakpoint_for_any_time_and_no_helper_is_attached(jobs: JobHarness) -> None:
    script, port = jobs.directory / "train.py", free_port()
    script.write_text(SCRIPT)
    debugger = (sys.executable, "-Xfrozen_modules=off", "-m", "debugpy", "--listen", str(port), "--wait-for-client")
    options = ("--nproc-per-node=2", "--start-method=zygote", "--hang-timeout=0.5", f"--log-dir={jobs.directory}")
    node = jobs.start("a", *debugger, "-m", "rdzv.run", *options, str(script), "an argument")
    jobs.until(
        lambda: any(it.laddr.port == port and it.status == psutil.CONN_LISTEN for it in psutil.net_connections("tcp")),
        "the debugger listens",
    )
    editor = Editor(port, script, 3)
    editor.attach()
    jobs.until(lambda: len(editor.stopped) == 2, "both workers stop")
    time.sleep(2)  # the length of this pause is the point
    editor.may_continue.set()
    assert node.ends() == 0
    assert sorted(editor.attached) == sorted(editor.stopped)
    for pid in editor.stopped:
        assert f"pid {pid} ['an argument'] True __main__" in node.text()
