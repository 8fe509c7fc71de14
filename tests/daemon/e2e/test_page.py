"""The page in a real browser: Debian's chromium, driven by Playwright."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from rendezvousd.http.server import STATIC
from tests.support import needs
from tests.support.daemon import daemon
from tests.support.e2e.harness import ALL_AT_FIRST, RDZVRUN, WORKERS, JobHarness
from tests.support.ports import free_port

axe = pytest.importorskip("axe_playwright_python.sync_playwright")

pytestmark = pytest.mark.system(needs.program("chromium"))


def violations(page: Any) -> list[str]:
    """Return what axe-core finds wrong for people who use a keyboard or a screen reader, or see no colours."""
    return [f"{it['id']}: {it['help']}" for it in axe.Axe().run(page).response["violations"]]


def test_a_job_is_followed_from_the_list_to_the_loss_of_a_node_and_of_the_daemon(
    jobs: JobHarness, browser: Any, tmp_path: Path
) -> None:
    port = free_port()
    served = jobs.daemon(f"--http=127.0.0.1:{port}")
    problems: list[str] = []
    page = browser.new_page(viewport={"width": 390, "height": 800}, color_scheme="dark", bypass_csp=True)
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.goto(f"http://127.0.0.1:{port}/")
    page.get_by_text("No job has joined this daemon yet.").wait_for()
    one, other = (jobs.launch(name, "1:2", nproc=2, restarts=1, conf=ALL_AT_FIRST) for name in ("node-a", "node-b"))
    world = jobs.world(4)
    page.get_by_role("link", name="job", exact=True).click()
    page.locator("#explain", has_text="round 1 runs: 2 nodes, 4 ranks").wait_for()
    page.locator("#grid").press("ArrowRight")
    page.locator("#node", has_text="ranks 0-1").wait_for()
    assert violations(page) == []
    other.kill()
    jobs.world(2, after=world)
    page.locator("#events", has_text="round 1 broke: node node-b was lost: its connection broke").wait_for()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "it fits a phone"
    jobs.order("finish")
    assert one.ends() == 0
    page.locator("#job-state", has_text="succeeded").wait_for()
    served.process.kill()
    page.get_by_role("alert").filter(has_text="The daemon does not answer. What you see is from").wait_for()
    assert problems == []


@pytest.mark.torch(False)
def test_an_odd_node_is_shown_in_the_list_on_its_page_and_by_rdzvctl(jobs, browser):
    port = free_port()
    served = jobs.daemon(f"--http=127.0.0.1:{port}")
    for name, env in (("a", {}), ("b", {}), ("c", {"NCCL_<b>A</b>": "17", "NCCL_X_TOKEN": "hunter2"})):
        jobs.launch(name, "3", env=env)
    page = browser.new_page(bypass_csp=True)
    page.goto(f"http://127.0.0.1:{port}/")
    page.locator("#job-table", has_text="c has NCCL_<b>A</b> 17 (not none)").wait_for()
    page.get_by_role("link", name="job", exact=True).click()
    page.locator("#node-legend", has_text=re.compile("(?=.*2 running)(?=.*1 slow or odd)")).wait_for()
    page.locator("#description-table tr", has_text="NCCL_<b>A</b> (differs)none17").wait_for()
    assert (violations(page), colours_differ(page)) == ([], True)
    command = [RDZVRUN.with_name("rdzvctl"), f"--endpoint={served.endpoint}", "describe"]
    table = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert re.search(r"NCCL_<b>A</b> \* +- +17", table)
    assert "hunter2" not in table + page.content() + served.text()


def test_a_token_for_some_jobs_opens_their_pages_only(browser: Any, tmp_path: Path) -> None:
    port, secret = free_port(), "0123456789abcdef"
    tokens = tmp_path / "tokens"
    tokens.write_text(f"team:reader:team-*:{secret}\n")
    with daemon(tmp_path, f"--token-file={tokens}", f"--http=127.0.0.1:{port}"):
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{port}/")
        page.locator("[name=token]").fill("<b>wrong</b>")
        page.locator("[name=token]").press("Enter")
        page.get_by_role("alert").filter(has_text="This token is not valid").wait_for()
        page.locator("[name=token]").fill(secret)
        page.locator("[name=token]").press("Enter")
        alert = page.get_by_role("alert")
        page.get_by_text("Your token covers no job of this daemon. It is for team-*").wait_for()
        page.evaluate("location.hash = 'team-1'")
        alert.filter(has_text="there is no job 'team-1'").wait_for()
        page.evaluate("location.hash = 'other'")
        alert.filter(has_text="Token team is not for this job.").wait_for()


def colours_differ(page):
    """Return whether each legend has another colour for each of its entries."""
    return page.evaluate("""[...document.querySelectorAll('.legend')].every((legend) => {
        const colours = [...legend.querySelectorAll('.square')].map((it) => it.style.background);
        return new Set(colours).size === colours.length;
    })""")


@pytest.mark.torch(False)
@pytest.mark.xdist_group("trainings")
def test_a_failure_and_a_hang_are_explained_and_markup_stays_text(jobs, browser, tmp_path):
    port, tokens = free_port(), tmp_path / "tokens"
    secrets = {role: role * 4 for role in ("node", "reader", "operator")}
    tokens.write_text("".join(f"{role}:{role}:*:{secret}\n" for role, secret in secrets.items()))
    jobs.daemon(f"--http=127.0.0.1:{port}", f"--token-file={tokens}")
    names = ["gpu-01", "<b>gpu-02</b>"]
    for rank, name in enumerate(names):
        options = [f"--node-name={name}", f"--node-rank={rank}", "--hang-timeout=3"]
        worker, env = [str(WORKERS / "troubled.py")], {"RENDEZVOUSD_TOKEN": secrets["node"]}
        jobs.launch(f"n{rank}", "2", nproc=2, restarts=3, options=options, worker=worker, env=env)
    pages, problems = {}, []
    for role in ("reader", "operator"):
        headers = {"Authorization": f"Bearer {secrets[role]}"}
        page = pages[role] = browser.new_page(viewport={"width": 1000, "height": 900}, extra_http_headers=headers)
        page.set_default_timeout(120_000)
        for event in ("pageerror", "dialog"):
            page.on(event, lambda it: problems.append(str(it)))
        page.goto(f"http://127.0.0.1:{port}/#job")
        page.locator("#cause-title", has_text="Why round 2 hung").wait_for()
    assert f"rank 2 on {names[1]} hangs at load_batch" in page.locator("#verdict").inner_text()
    assert page.locator("#evidence h3").all_inner_texts() == [f"rank 2 on {names[1]}", "ranks 0, 1, 3"]
    assert "wait_for_others" in page.locator("#evidence pre").last.inner_text()
    assert "role operator shows the stacks" in pages["reader"].locator("#evidence").inner_text()
    assert (
        "wait_for_others"
        not in pages["reader"].request.get(f"http://127.0.0.1:{port}/api/round?id=job&number=2").text()
    )
    page.locator("#round-table td", has_text=re.compile(r"^\d+, from step \d+ to 80$")).wait_for()
    page.locator("#round-table tr", has_text="still running").get_by_role(
        "img", name=re.compile("first step")
    ).wait_for()
    page.screenshot(path=tmp_path / "hang.png", full_page=True)
    page.get_by_role("button", name="rank 1 on gpu-01 exited with code 1").click()
    output = page.locator("#evidence pre", has_text="ValueError: bad sample <img src=x")
    assert "in load_batch" in output.inner_text()
    assert "reading shard-17.tar\nTraceback" in output.inner_text()
    assert page.locator("#plot title").count() == 2, "two rounds have lost steps"
    page.screenshot(path=tmp_path / "failure.png", full_page=True)
    page.locator("#search").fill("rank 3")
    assert page.locator("#node-table tbody td").all_inner_texts()[:6:5] == [names[1], "1"]
    assert (page.locator("main img, main b").count(), problems) == (0, [])
    assert colours_differ(page)
    assert "stalled" in page.locator("#spent-legend").inner_text()
    assert page.locator("#upper-bound").is_hidden()


def test_the_table_of_ten_thousand_nodes_is_searched_and_shows_trouble_first(browser, tmp_path):
    port, states = free_port(), re.findall(r'"?([a-z ]+)"?: "#', (STATIC / "parts.js").read_text())[6:22]
    rows = [[f"node-{n}", "running", 8 * n, 8 * n + 7, 60, 0.5, "10.0.0.1", "step 5"] for n in range(10_000)]
    for row, state in zip(rows[9000:], states, strict=False):
        row[1] = state.strip()
    job = {"id": "big", "uid": "u", "phase": "running", "explain": "", "min": 1, "max": 1, "restarts": [0, 0], "age": 1}
    state = {"job": job | {"alerts": []}, "progress": {}, "nodes": rows, "spent": [], "events": [], "now": 0}
    state |= {"health": {"node-7777": {"unfit": "GPU 3 is lost"}}, "timeline": {"points": [], "rounds": []}}
    state["blamed"] = [[row[0], True] for row in rows if row[1] == "spare"]
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
        page = browser.new_page(bypass_csp=True)
        page.route("**/api/job*", lambda route: route.fulfill(json=state))
        page.goto(f"http://127.0.0.1:{port}/#big")
        page.get_by_text("1 to 25 of 10000").wait_for()
        assert page.locator("#facts dd").first.inner_text().endswith("of 1, 1 bad host")
        first = page.locator("#node-table tbody tr").first
        assert re.search(r"node-7777.*GPU 3 is lost", first.inner_text(), re.DOTALL)
        assert (page.locator("#node-legend li").count(), colours_differ(page)) == (16, True)
        page.get_by_role("button", name="Next").click()
        page.get_by_text("26 to 50 of 10000").wait_for()
        page.locator("#search").fill("rank 79999")
        assert first.inner_text().startswith("node-9999")
        page.screenshot(path=tmp_path / "large.png", full_page=True)


def test_two_thousand_jobs_are_filtered_and_come_in_pages(browser, tmp_path):
    port = free_port()
    job = {"phase": "succeeded", "explain": "the job succeeded", "restarts": [0, 3], "age": 60, "alerts": []}
    ended = [job | {"id": f"sweep-{n}", "uid": str(n), "endedAt": 10_000 - n} for n in range(2000)]
    ended[1500] |= {"phase": "failed", "explain": "the job failed", "exception": "ValueError: <b>row 17</b>"}
    state = {"jobs": [job | {"id": "live", "uid": "u", "phase": "running"}], "ended": ended[:100], "daemon": ""}
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
        page = browser.new_page(bypass_csp=True)
        page.route("**/api/job*", lambda route: route.fulfill(json=state))
        page.route("**/api/ended", lambda route: route.fulfill(json=ended))
        page.goto(f"http://127.0.0.1:{port}/")
        page.get_by_text("1 to 50 of 2001").wait_for()
        rows = page.locator("#job-table tbody tr")
        assert (rows.count(), rows.first.inner_text().split()[0]) == (50, "live")
        assert violations(page) == []
        page.get_by_role("button", name="Next").click()
        page.get_by_text("51 to 100 of 2001").wait_for()
        page.get_by_label("State").select_option("failed")
        assert re.fullmatch(r"sweep-1500\s+failed.*ValueError: <b>row 17</b>.*", rows.inner_text(), re.DOTALL)
        page.get_by_label("State").select_option("")
        page.get_by_label("Search jobs").fill("SWEEP-199")
        page.get_by_text("1 to 11 of 11").wait_for()


# A launcher that was started ten minutes ago.
OLD_LAUNCHER = """from rdzv import run
run_node = run.run_node
run.run_node = lambda options, began_at, *rest: run_node(options, began_at - 600, *rest)
run.main()"""


@pytest.mark.torch(False)
def test_a_long_job_leaves_a_report_that_needs_no_server(browser, tmp_path):
    script = "raise OSError('</script><img src=x> https://me:made-up@data.invalid')"
    options = ["--max-restarts=1", f"--log-dir={tmp_path}", "--no-python", sys.executable, "-c", script]
    ended = subprocess.run(
        [sys.executable, "-c", OLD_LAUNCHER, *options], capture_output=True, text=True, timeout=300, check=False
    )
    (path,) = tmp_path.glob("*.html")
    assert (ended.returncode, str(path) in ended.stderr, "made-up" in path.read_text()) == (1, True, False)
    page = browser.new_page(offline=True)
    problems = []
    for event in ("pageerror", "console"):
        page.on(event, lambda problem: problems.append(str(problem)))
    page.goto(path.as_uri())
    page.locator("#evidence pre", has_text="OSError: </script><img src=x>").wait_for()
    titles = page.locator("h2:visible").all_inner_texts()
    assert titles[:3] == ["Causes", "Time lost", "To continue"]
    assert titles.index("Rounds") < titles.index("What the nodes run")
    assert "OSError: </script>" in page.locator("#summary li").first.inner_text()
    assert (page.locator("#round-table tbody tr").count(), page.locator("img").count(), problems) == (2, 0, [])
