"""The dashboard while a person uses it, and while its daemon is in trouble, in a real browser."""

import contextlib
import http.server
import re
import subprocess
import threading
import urllib.request

import pytest

from tests.support import needs
from tests.support.daemon import daemon
from tests.support.e2e.harness import frozen, until
from tests.support.etcd import etcd
from tests.support.ports import free_port

pytestmark = [pytest.mark.system(needs.program("chromium")), pytest.mark.torch(False)]

SECRET = "0123456789abcdef"
JOB = {"phase": "running", "explain": "round 1 runs", "restarts": [0, 3], "age": 60, "alerts": [], "endedAt": 0}


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def page(browser):
    page = browser.new_context().new_page()
    problems = []
    page.on("pageerror", lambda error: problems.append(str(error)))
    yield page
    assert problems == []


def listed(*ids, **fields):
    return {"jobs": [JOB | {"id": name, "uid": name, "tag": "ab"} | fields for name in ids], "ended": [], "daemon": ""}


@contextlib.contextmanager
def gateway(port):
    """Yield the port of a proxy that answers 502 while the daemon is away."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{port}{self.path}", timeout=60) as reply:
                    status, kind, body = reply.status, reply.headers["Content-Type"], reply.read()
            except OSError:
                status, kind, body = 502, "text/html", b"<h1>Bad Gateway</h1>"
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.end_headers()
            self.wfile.write(body)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_a_frozen_or_absent_daemon_gets_a_banner_and_the_page_recovers(page, port, tmp_path):
    banner = page.get_by_role("alert").filter(
        has_text=re.compile(r"does not answer. What you see is from \d\d:\d\d:\d\d\.$")
    )
    with gateway(port) as front:
        with daemon(tmp_path, f"--http=127.0.0.1:{port}") as served:
            page.goto(f"http://127.0.0.1:{front}/")
            page.get_by_text("No job has joined").wait_for()
            assert page.get_by_text("No job matches").is_hidden()
            with frozen(served):
                banner.wait_for()
            banner.wait_for(state="hidden")
        banner.wait_for()
        with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
            banner.wait_for(state="hidden")
            for _ in range(7):
                tab = page.context.new_page()
                tab.goto(f"http://127.0.0.1:{port}/")
                tab.get_by_text("No job has joined").wait_for()


def test_updates_keep_the_focus_a_selection_and_a_click(page, port, tmp_path):
    state = listed("b", "c", explain="it waits for 9 s more")
    page.route("**/api/job*", lambda route: route.fulfill(json=state))
    link = page.get_by_role("link", name="c", exact=True)
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
        page.goto(f"http://127.0.0.1:{port}/")
        link.focus()
        page.evaluate("""() => {
            const text = document.querySelectorAll('.why')[1].firstChild;
            getSelection().setBaseAndExtent(text, 3, text, 8);
        }""")
        state.update(listed("a", "b", "c", explain="it waits for 8 s more"))
        state["jobs"][2]["phase"] = "waiting"  # it moves to the top
        page.locator("#job-table tbody tr", has_text="for 8 s").nth(2).wait_for()
        assert page.locator("#job-table tbody a").all_inner_texts() == ["c", "a", "b"]
        assert page.evaluate("[document.activeElement.textContent, `${getSelection()}`]") == ["c", "waits"]
        page.keyboard.press("Enter")
        page.wait_for_url(re.compile(r"#c\?uid=ab$"))
        page.go_back()
        link.hover()
        page.mouse.down()
        with page.expect_response("**/api/job*"):
            state.update(listed("a", "b", "c"))
        page.mouse.up()
        page.wait_for_url(re.compile(r"#c\?uid=ab$"))


def test_the_list_fits_a_phone_and_its_filter_finds_alerts_after_a_reload(page, port, tmp_path):
    state = listed("x" * 90, "other")
    state["jobs"][0]["alerts"] = [["stall", "no step for 10 s", 1e9]]
    page.route("**/api/job*", lambda route: route.fulfill(json=state))
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
        page.goto(f"http://127.0.0.1:{port}/")
        page.get_by_label("Search jobs").fill("no step")
        page.reload()
        page.get_by_text("1 to 1 of 1").wait_for()
        assert re.fullmatch(r"At Sep \d+, [\d:]+: no step for 10 s", page.locator(".alerts").inner_text())
        for width in (390, 1000):
            page.set_viewport_size({"width": width, "height": 800})
            edges = page.locator("#job-table td").evaluate_all(
                "(all) => all.map((td) => td.getBoundingClientRect().right)"
            )
            assert max(edges) <= width


def test_a_link_opens_its_run_through_the_login_and_never_another_job(jobs, page, port, tmp_path):
    tokens = tmp_path / "tokens"
    node = f"node:node:*:{SECRET[::-1]}\n"
    tokens.write_text(f"{node}team:reader:job:{SECRET}\n")
    jobs.daemon(f"--http=127.0.0.1:{port}", f"--token-file={tokens}")
    env = {"RENDEZVOUSD_TOKEN": SECRET[::-1]}
    assert jobs.launch("a", env=env, worker=["--no-python", "false"]).ends() == 1
    jobs.launch("b", run_id="hidden", env=env)

    def log_in():
        page.locator("[name=token]").fill(SECRET)
        page.keyboard.press("Enter")

    page.goto(f"http://127.0.0.1:{port}/#job")
    log_in()
    page.wait_for_url(re.compile(r"/#job\?uid=\w+$"))
    link = page.url
    page.get_by_role("button", name="Log out").click()
    page.wait_for_url(re.compile("/login"))
    jobs.launch("c", env=env)
    jobs.world(1, run="job")
    page.goto("about:blank")
    page.goto(link)
    log_in()
    page.locator("#job-state", has_text="failed").wait_for()
    page.get_by_role("link", name="Open the newest job").click()
    page.locator("#job-state", has_text="running").wait_for()

    page.goto(f"data:text/html,<a href='{link.replace('#', '%23')}'>from another site</a>")
    page.get_by_role("link").click()
    page.locator("#job-state", has_text="failed").wait_for()
    for address, why in (("hidden", "not for this job"), ("job?uid=0", "no record"), ("50%", "not for this job")):
        page.evaluate("(address) => { location.hash = address; }", address)
        page.get_by_role("alert").filter(has_text=why).wait_for()
        assert page.locator("#job").is_hidden()
    page.get_by_role("link", name="rendezvousd").click()
    page.get_by_text("serves 1 job", exact=True).wait_for()
    tokens.write_text(node)
    page.get_by_role("alert").filter(has_text="no longer valid").wait_for()


def test_a_job_opens_at_its_top_and_shows_each_loss_and_a_planned_growth(page, port, tmp_path):
    events = [[1, 100, "node lost", 1, "node a is lost", "", "a"], [2, 116, "node lost", 1, "node b is lost", "", "b"]]
    events.append([3, 130, "round broke", 1, "round 1 broke: node c joins", "growth", ""])
    events += [[seq, 200, "alert", 2, f"alert {seq}", "", ""] for seq in range(4, 99)]
    job = {
        "job": JOB | {"id": "job-49", "uid": "u", "tag": "ab"},
        "progress": {},
        "nodes": [],
        "spent": [],
        "health": {},
    }
    job |= {"events": events, "timeline": {"points": [], "rounds": []}, "now": 0}
    jobs = listed(*(f"job-{number:02}" for number in range(50)))
    page.route("**/api/job*", lambda route: route.fulfill(json=job if "id=job" in route.request.url else jobs))
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"):
        page.goto(f"http://127.0.0.1:{port}/")
        page.get_by_role("link", name="job-49").click()
        page.get_by_text("round 1 ended as planned").wait_for()
        assert page.evaluate("scrollY") == 0
        assert page.locator("#events .bad").all_inner_texts() == ["node b is lost", "node a is lost"]
        page.keyboard.press("End")
        page.route("**/api/job*", lambda route: route.abort())
        page.get_by_role("alert").wait_for()
        assert page.evaluate("[scrollY > 0, Math.round(stale.getBoundingClientRect().top)]") == [True, 0]


def test_the_page_of_a_standby_names_the_leader_and_serves_over_tls_after_a_takeover(browser, port, tmp_path):
    files = certificates(tmp_path)
    page = browser.new_page(ignore_https_errors=True)
    with contextlib.ExitStack() as stack:
        options = ["--backend=etcd", f"--etcd-endpoints={','.join(stack.enter_context(etcd(tmp_path)).endpoints)}"]
        leader = stack.enter_context(daemon(tmp_path, *options))
        until(lambda: "serves on" in leader.text(), "it leads")
        with daemon(tmp_path, *options, f"--http=127.0.0.1:{port}", *files):
            page.goto(f"https://127.0.0.1:{port}/")
            page.get_by_role("alert").filter(has_text=f"the daemon at {leader.endpoint} leads").wait_for()
            leader.process.terminate()
            page.get_by_text("No job has joined").wait_for()
            assert page.get_by_role("alert").is_hidden()


def certificates(directory):
    cert, key = directory / "page.crt", directory / "page.key"
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost"]
    subprocess.run([*command, "-out", cert, "-keyout", key], check=True, capture_output=True)
    return f"--tls-cert={cert}", f"--tls-key={key}"
