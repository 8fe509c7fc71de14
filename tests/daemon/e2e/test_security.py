"""Whole jobs with tokens and TLS."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from rdzv.net import credentials
from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.token_file import make_token_file
from tests.chaos import sandbox
from tests.support.certificates import make_certificates
from tests.support.e2e.harness import LIMIT_S, RDZVRUN, STAND_IN, TOGETHER, WITH_STORE, JobHarness
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.e2e.stock_torchrun import torchrun
from tests.support.e2e.store_users import check_store_users
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.slow import slow
from tests.support.wire.ctl import Rdzvctl

SECRET, NEW_SECRET = "0123456789abcdef-of-the-nodes", "another-0123456789abcdef"


@pytest.mark.smoke
def test_a_job_with_stores_runs_over_mutual_tls_with_a_token(jobs: JobHarness) -> None:
    """Its workers get a token of their own, and lose a peer on the way."""
    make_certificates(jobs.directory)
    tokens = jobs.directory / "tokens"
    tokens.write_text(f"launchers:node:*:{SECRET}\n")
    at = {
        name: str(jobs.directory / name) for name in ("ca.crt", "server.crt", "server.key", "client.crt", "client.key")
    }
    served = jobs.daemon(
        f"--token-file={tokens}",
        f"--tls-cert={at['server.crt']}",
        f"--tls-key={at['server.key']}",
        f"--tls-client-ca={at['ca.crt']}",
    )
    stranger = jobs.launch("stranger", "1", run_id="other", conf={"tls_ca": at["ca.crt"], "join_timeout": "600"})
    conf = {
        "token_file": str(tokens),
        "tls_ca": at["ca.crt"],
        "tls_cert": at["client.crt"],
        "tls_key": at["client.key"],
    }
    worker = ("-m", "tests.support.e2e.workers.store_user")
    node = jobs.launch("node", nproc=2, restarts=1, conf=conf, worker=worker, options=["--start-method=zygote"])
    assert node.ends() == 0, node.text()
    check_store_users(jobs, served)
    given = {e["env"].get("RENDEZVOUSD_TOKEN", "")[:7] for e in jobs.progress(event="start")}
    assert given <= {"worker."}, "no worker has the launcher's token"
    assert SECRET not in node.text()
    assert stranger.ends() == USAGE
    stranger.prints(r"the daemon at \S+ requires a certificate: set RENDEZVOUSD_CLIENT_CERT")


@pytest.mark.parametrize(
    ("launch", "is_chosen"), [(JobHarness.launch, False), slow(JobHarness.launch, True), slow(torchrun, False)]
)
def test_a_capture_of_the_port_of_a_secure_daemon_has_no_token(jobs, monkeypatch, launch, is_chosen):
    """The launcher, its worker's store and rdzvctl have only the secret. It is ours, or one that the user has added."""
    monkeypatch.setenv("XDG_STATE_HOME", str(jobs.directory))
    served, tokens = jobs.daemon("--secure"), jobs.directory / "rendezvousd/tokens"
    secret = SECRET if is_chosen else credentials.token({credentials.TOKEN_FILE: str(tokens)})
    tokens.write_text(f"{tokens.read_text()}mine:node,reader:*:{SECRET}\n")
    monkeypatch.setenv(credentials.TOKEN, secret)
    with threaded_proxy(served.port) as relay:
        captured = relay.record()
        node = launch(jobs, "a", "1", endpoint=relay.endpoint, worker=WITH_STORE)
        jobs.goes_on(jobs.world(1))
        assert "running" in Rdzvctl(relay.endpoint).run("jobs").out
        jobs.order("finish")
        assert node.ends() == 0, node.text()
    assert captured
    assert not [text for text in (secret[:16], "Bearer", "rendezvousd.v1") if text.encode() in captured]


@pytest.mark.torch(False)
def test_a_launcher_hosts_a_daemon_for_a_secret_with_a_digest_only_with_its_key(jobs: JobHarness) -> None:
    make_token_file(tokens := jobs.directory / "tokens", with_key=True)
    (copy := jobs.directory / "copy").write_text(tokens.read_text())
    lacking = {credentials.TOKEN_FILE: str(copy)}
    refused = jobs.launch("refused", "1:2", endpoint=f"localhost:{free_port()}", env=lacking)
    assert refused.ends() == USAGE
    refused.prints(rf"token owner needs its daemon's key in {copy}\.key .*: set RENDEZVOUSD_TOKEN on all nodes")
    ordinary = [
        jobs.launch("with-key", endpoint=f"localhost:{free_port()}", env={credentials.TOKEN_FILE: str(tokens)}),
        jobs.launch("as-advised", endpoint=f"localhost:{free_port()}", env=lacking | {credentials.TOKEN: SECRET}),
        jobs.run("alone", *STAND_IN, env={credentials.TOKEN: credentials.token(lacking)}),
        jobs.launch("one-node", "1", endpoint=f"localhost:{free_port()}", env=lacking),
    ]
    jobs.order("finish")
    assert [node.ends() for node in ordinary] == [0, 0, 0, 0]


@pytest.mark.parametrize(
    ("launch", "worker"),
    [
        (JobHarness.launch, STAND_IN),
        slow(JobHarness.launch, ("--start-method=zygote", *TOGETHER)),
        slow(torchrun, TOGETHER),
    ],
)
def test_the_bootstrap_store_listens_only_at_the_address_that_workers_get(jobs, launch, worker):
    jobs.daemon()
    node = launch(jobs, "a", "1:2", nproc=2, worker=worker, options=["--local-addr=127.0.0.2"])
    jobs.world(2)
    start = jobs.progress(event="start")[0]
    assert start["env"]["MASTER_ADDR"] == "127.0.0.2"
    jobs.until(lambda: "127.0.0.2" in jobs.listening_at(), "the store server has received the socket")
    assert jobs.listening_at() <= {"127.0.0.1", "127.0.0.2"}
    jobs.order("finish")
    assert node.ends() == 0, node.text()


@pytest.mark.slow
def test_a_job_trains_on_while_its_token_is_replaced(jobs: JobHarness) -> None:
    """The old token is removed from the daemon before the nodes have the new one, which is the wrong order. The workers
    use the store in each step."""
    served, mine = jobs.directory / "tokens", jobs.directory / "mine"
    served.write_text(f"old:node:*:{SECRET}\n")
    mine.write_text(SECRET)
    jobs.daemon(f"--token-file={served}")
    conf = {"token_file": str(mine)}
    nodes = [jobs.launch(name, "2", conf=conf, worker=WITH_STORE) for name in "ab"]
    world = jobs.world(2)
    served.write_text(f"new:node:*:{NEW_SECRET}\n")
    for node in nodes:
        node.prints("the token is not valid on this daemon")
    mine.write_text(NEW_SECRET)
    jobs.goes_on(world)
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
    assert [node.summary() for node in nodes] == [["job succeeded"]] * 2


@pytest.mark.torch(False)
def test_a_hosted_daemon_requires_the_token_of_its_job(jobs: JobHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its holder may also see and control the job, whatever characters its id has."""
    endpoint = f"localhost:{free_port()}"
    secret = {"RENDEZVOUSD_TOKEN": SECRET}
    host = jobs.launch("host", "1:2", run_id="job[1]", endpoint=endpoint, env=secret)
    jobs.world(1)
    stranger = jobs.launch("stranger", "1:2", run_id="job[1]", endpoint=endpoint)
    assert stranger.ends() == USAGE
    stranger.prints("this daemon requires a token: set RENDEZVOUSD_TOKEN_FILE or RENDEZVOUSD_TOKEN")
    guest = jobs.launch("guest", "1:2", run_id="job[1]", endpoint=endpoint, env=secret)
    jobs.world(2)
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", SECRET)
    listed = Rdzvctl(endpoint).run("jobs")
    assert (listed.code, "job[1]" in listed.out) == (0, True), listed.error
    jobs.order("finish")
    assert [host.ends(), guest.ends()] == [0, 0]


@pytest.mark.parametrize("worker", [STAND_IN, slow(WITH_STORE)], ids=["alone", "store"])
def test_a_secret_is_in_no_command_line_and_no_output(
    jobs: JobHarness, monkeypatch: pytest.MonkeyPatch, worker: tuple[str, ...]
) -> None:
    tokens = jobs.directory / "tokens"
    tokens.write_text(f"alice:node,reader:*:{SECRET}\n")
    served = jobs.daemon(f"--token-file={tokens}", "--log-level=debug")
    node = jobs.launch("node", worker=worker, conf={"token_file": str(tokens)})
    jobs.world(1)
    commands = [argument for process in jobs.alive() for argument in process.cmdline()]
    assert any(STAND_IN[0] in argument for argument in commands)
    assert not [argument for argument in commands if SECRET in argument]
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", SECRET)
    archive = jobs.directory / "job.tar.gz"
    ended = Rdzvctl(served.endpoint).run("diagnose", "job", "-o", str(archive))
    assert ended.code == 0, ended.error
    with tarfile.open(archive) as files:
        texts = [found.read().decode() for name in files.getnames() if (found := files.extractfile(name))]
    jobs.order("finish")
    assert node.ends() == 0
    assert not [text for text in (*texts, ended.out, node.text(), served.text()) if SECRET in text]


@pytest.mark.system(sandbox.missing())
def test_without_a_token_only_the_host_of_the_daemon_controls_the_job(jobs: JobHarness) -> None:
    """Other machines can join. The launcher warns, and says how to give the job a token."""
    rdzvctl = (str(RDZVRUN.with_name("rdzvctl")), "--endpoint=node-a:29500", "jobs")

    def asked(at: NamedHost) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*at.inside, *rdzvctl], capture_output=True, text=True, check=False, timeout=LIMIT_S)

    with named_hosts(jobs.directory, ("node-a", "node-b")) as hosts:
        nodes = [jobs.launch(host.name, "2", endpoint="node-a:29500", before=host.inside) for host in hosts]
        jobs.world(2)
        nodes[0].prints(r"any process that reaches this port can join the job:\n  set RENDEZVOUSD_TOKEN in the launch")
        own, other = map(asked, hosts)
        assert (own.returncode, "job" in own.stdout) == (0, True), own.stderr
        assert (other.returncode, "only its own host may see and control the job" in other.stderr) == (1, True)
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_demo_runs_over_mutual_tls_with_a_token(tmp_path: Path) -> None:
    """It makes the token itself."""
    make_certificates(tmp_path)
    files = {
        "RENDEZVOUSD_TLS_CERT": "server.crt",
        "RENDEZVOUSD_TLS_KEY": "server.key",
        "RENDEZVOUSD_TLS_CLIENT_CA": "ca.crt",
        credentials.CA: "ca.crt",
        credentials.CERT: "client.crt",
        credentials.KEY: "client.key",
    }
    env = {**os.environ, **{name: str(tmp_path / file) for name, file in files.items()}}
    done = subprocess.run(
        [sys.executable, "examples/demo.py"],
        cwd=ROOT,
        env=env,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert (done.returncode, "finished after " in done.stdout) == (0, True), done.stdout[-5000:] + done.stderr
