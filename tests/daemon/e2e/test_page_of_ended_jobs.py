"""What the dashboard keeps of ended jobs, in a real browser."""

import re
import time

import pytest

from tests.support import needs
from tests.support.daemon import daemon
from tests.support.e2e.harness import RDZVRUN
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.wire.ctl import Rdzvctl

pytestmark = pytest.mark.system(needs.program("chromium"))

JOB = {"phase": "failed", "explain": "it failed", "restarts": [0, 3], "age": 4000, "alerts": [], "endedAt": 1e9}
ERROR = "CUDA out of memory. Unknown token: [MASK2]. " + "Here is some more advice. " * 20


def test_the_manual_s_loop_keeps_its_checkpoint_and_its_error_through_restarts_of_the_daemon(jobs, browser, tmp_path):
    http = f"127.0.0.1:{free_port()}"
    loop = (ROOT / "examples/checkpoints/loop.py").read_text()
    fails = f"        if step == 120:\n            raise MemoryError({ERROR!r})\n        if rdzv.should_stop()"
    (directory := tmp_path / ("long" * 25)).mkdir()
    (directory / "loop.py").write_text(loop.replace("        if rdzv.should_stop()", fails))
    served = jobs.daemon(f"--http={http}")
    options = f"--rdzv-endpoint={served.endpoint}", "--rdzv-id=night"
    assert jobs.start("a", str(RDZVRUN), *options, "loop.py", directory=directory).ends() == 1
    page = browser.new_page(viewport={"width": 390, "height": 800})
    served.process.terminate()
    served.process.wait()
    served = jobs.daemon(f"--http={http}", listen=served.endpoint)

    page.goto(f"http://{http}/#?search=out+of+memory")
    row = page.locator("td.why")
    assert re.match(
        r"rank 0 on \S+ exited with code 1: MemoryError: CUDA out of memory. Unknown token: \[MASK2", row.inner_text()
    )
    page.screenshot(path=tmp_path / "list.png")
    page.get_by_role("link", name="night").click()
    page.locator("#error", has_text="MemoryError: CUDA out of memory").wait_for()
    assert page.locator("#facts dt").all_inner_texts()[:2] == ["Ended", "Last step"]
    assert (page.locator("#facts dd").nth(1).inner_text(), page.locator("#nodes").is_hidden()) == ("120", True)
    checkpoint = page.locator("#facts dd", has_text="step-100.pt of step 100, saved ")
    page.locator("#facts dd", has_text="saved").filter(has_not_text=checkpoint.inner_text()).wait_for()  # it ages
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "it fits a phone"
    page.screenshot(path=tmp_path / "job.png", full_page=True)
    assert "step-100.pt of step 100" in Rdzvctl(served.endpoint).run("status", "night").out


def test_two_daemons_on_one_host_keep_their_logins(browser, tmp_path):
    page, ports = browser.new_page(), (free_port(), free_port())
    for port in ports:
        (tmp_path / f"tokens-{port}").write_text(f"me:reader:*:{port:016}\n")
    first, second = (daemon(tmp_path, f"--token-file={tmp_path}/tokens-{it}", f"--http=127.0.0.1:{it}") for it in ports)
    with first, second:
        for address in [f"{port}/login?token={port:016}" for port in ports] + [f"{port}/" for port in ports]:
            page.goto(f"http://127.0.0.1:{address}")
            page.get_by_text("No job has joined").wait_for()


def test_the_way_back_a_loss_after_a_crash_a_resume_and_midnight(browser, tmp_path):
    port, page, now = free_port(), browser.new_page(), time.time()
    listed = [JOB | {"id": f"job-{at:02}", "uid": str(at), "tag": "ab"} for at in range(99)]
    listed[0]["phase"] = "drained"
    played = {"from": now, "to": now, "phases": {}}
    rounds = [
        played | {"number": 1, "kind": "worker failed", "cause": "rank 0 has crashed", "failed": True},
        played | {"number": 2, "kind": "node lost", "cause": "node b was lost", "failed": False, "wentBack": [60, 50]},
        played | {"number": 3, "kind": "", "cause": "", "failed": False, "wentBack": [70, 0]},
    ]
    job = {"job": listed[90], "progress": {"Checkpoint": "/long" * 30}, "nodes": [], "spent": [], "health": {}}
    job["events"] = [[number, now, "went back", number, f"round {number} went back", "", ""] for number in (2, 3)]
    job |= {"timeline": {"points": [], "rounds": rounds}, "now": now}
    page.route("**/api/round*", lambda route: route.fulfill(json={}))
    page.route("**/api/job*", lambda it: it.fulfill(json=job if "id=job" in it.request.url else {"jobs": listed}))
    page.clock.set_fixed_time(now)
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
        page.goto(f"http://127.0.0.1:{port}/")
        page.get_by_role("button", name="Next").click()
        (link := page.get_by_role("link", name="job-90")).focus()
        top = page.evaluate("scrollY")
        page.keyboard.press("Enter")
        page.locator("#verdict", has_text="node b was lost").wait_for()
        assert page.locator("#events .bad").all_inner_texts() == ["round 3 went back"]
        page.clock.set_fixed_time(now + 86400)
        page.locator("#events time", has_text=",").first.wait_for()
        page.go_back()
        link.wait_for()
        assert (top > 0, page.evaluate("[scrollY, document.activeElement.textContent]")) == (True, [top, "job-90"])
        page.get_by_role("link", name="rendezvousd").click()
        page.get_by_text("1 to 50 of 99").wait_for()
        page.get_by_label("State").select_option("drained")
        page.get_by_text("1 to 1 of 1").wait_for()
