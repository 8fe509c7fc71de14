"""The page in a real browser: Debian's chromium, driven by Playwright."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.daemon import daemon
from tests.e2e.harness import JobHarness
from tests.ports import free_port

playwright = pytest.importorskip("playwright.sync_api")
axe = pytest.importorskip("axe_playwright_python.sync_playwright")
CHROMIUM = shutil.which("chromium")

pytestmark = pytest.mark.system("" if CHROMIUM else "chromium is not installed")


@pytest.fixture
def browser() -> Iterator[Any]:
    with playwright.sync_playwright() as driver:
        chromium = driver.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield chromium
        chromium.close()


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
    one, other = (jobs.launch(name, "1:2", nproc=2, restarts=1) for name in ("node-a", "node-b"))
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


def test_a_token_for_some_jobs_opens_their_pages_only(browser: Any, tmp_path: Path) -> None:
    port, secret = free_port(), "0123456789abcdef"
    tokens = tmp_path / "tokens"
    tokens.write_text(f"team:reader:team-*:{secret}\n")
    with daemon(tmp_path, f"--token-file={tokens}", f"--http=127.0.0.1:{port}"):
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{port}/")
        page.locator("[name=token]").fill(secret)
        page.locator("[name=token]").press("Enter")
        alert = page.get_by_role("alert")
        page.get_by_text("No job has joined this daemon yet.").wait_for()
        page.evaluate("location.hash = 'team-1'")
        alert.filter(has_text="there is no job 'team-1'").wait_for()
        page.evaluate("location.hash = 'other'")
        alert.filter(has_text="Token team is not for this job.").wait_for()
