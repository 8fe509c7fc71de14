"""docs/images/page.png shows a real job with `--rescue`. `.ci/run picture` takes it again."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.support import needs
from tests.support.e2e.harness import ALL_AT_FIRST
from tests.support.ports import free_port

WIDTH = 1000
STEPS_OF_A_ROUND = 100


@pytest.mark.slow
@pytest.mark.system(needs.program("chromium"))
def test_the_page_of_a_job_that_loses_a_worker_and_a_node(jobs, browser, tmp_path):
    port = free_port()
    jobs.daemon(f"--http=127.0.0.1:{port}")
    shutil.copy(Path(__file__).with_name("pictured.py"), jobs.directory / "train.py")
    one, other = (
        jobs.launch(
            f"node-{name}",
            "1:2",
            nproc=2,
            restarts=3,
            run_id="myjob",
            conf=ALL_AT_FIRST,
            options=["--rescue", "--start-method=zygote", f"--node-rank={rank}"],
            worker=["train.py"],
            before=["env", f"--chdir={jobs.directory}"],
        )
        for rank, name in enumerate("ab")
    )
    page = browser.new_page(viewport={"width": WIDTH, "height": 900})
    page.set_default_timeout(120_000)
    page.goto(f"http://127.0.0.1:{port}/#myjob")

    def trains_on(node, round_):
        """Wait until this round has made its steps after the last rescue."""
        node.prints(f"^round {round_}: ")
        rescued = max(map(int, re.findall(r"has rescued step (\d+)", one.text() + other.text())))
        jobs.until(lambda: f"at step {rescued + STEPS_OF_A_ROUND}\n" in one.text(), f"round {round_} trains")

    trains_on(one, 2)
    other.kill()
    trains_on(one, 3)
    assert not one.printed("went back")
    page.locator("#round-table").get_by_text(re.compile(r"^step \d+ was rescued$")).nth(1).wait_for()

    page.get_by_role("button", name="rank 1 on node-a exited with code 1").click()
    output = page.locator("#evidence pre", has_text="OSError: cannot read shard-17.tar")
    output.evaluate("(it, folder) => it.textContent = it.textContent.replaceAll(folder, '')", f"{jobs.directory}/")
    nodes = page.get_by_role("heading", name="Nodes", exact=True).evaluate(
        "it => it.getBoundingClientRect().top + scrollY"
    )
    above_nodes = {"x": 0, "y": 0, "width": WIDTH, "height": nodes - 8}
    page.screenshot(path=os.environ.get("PICTURE") or tmp_path / "page.png", full_page=True, clip=above_nodes)
