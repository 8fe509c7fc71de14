"""Revocations take effect, tokens see their own jobs, and the certificates of the manual sign nothing."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.request

from rdzv.net import credentials
from rdzv.net.credentials import CERT
from rdzv.node.cli.options import parse
from rendezvousd.common.tls_files import ca_warning
from tests.support.daemon import daemon
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.wire.calls import status
from tests.support.wire.ctl import Rdzvctl, play, started

ALICE, BOB = "a" * 16, "b" * 16


def test_a_revocation_takes_effect_or_fails(tmp_path, monkeypatch):
    file, copy, link = (tmp_path / name for name in ("tokens", "copy", "link"))
    line = f"alice:operator:*:{ALICE}\n"
    file.write_text(line)
    copy.write_text(line)
    link.symlink_to(file)
    monkeypatch.setenv(credentials.TOKEN_FILE, str(copy))
    with daemon(tmp_path, f"--token-file={file}") as served:
        run = Rdzvctl(served.endpoint).run
        with monkeypatch.context() as patch:
            patch.setattr("rdzv.operator.tokens.CONFIRM_S", 0.3)
            assert "alice is not revoked" in run("token", "revoke", "alice").error
            assert copy.read_text() == line
            assert f"still works at {served.endpoint}" in run("token", "revoke", "alice", f"--file={copy}").error
        for more, why in (("oops\n", "line 2"), (f"twin:node:*:{ALICE}\n", "admits the same clients")):
            copy.write_text(line + more)
            assert why in run("token", "revoke", "alice", f"--file={copy}").error
        assert "is revoked" in run("token", "revoke", "alice", f"--file={link}").out
        assert link.is_symlink()
        assert {status(served.endpoint, "Operator/ListJobs", secret=it) for it in (ALICE, "")} == {"UNAUTHENTICATED"}
        copy.write_text("pods:node:*:spiffe://example.org/*\n")
        assert run("token", "list").out == "pods: node, jobs *, certificates spiffe://example.org/*\n"
        assert run("token", "revoke", "pods", f"--file={copy}").code == 0
        assert run("token", "list").out == ""
    with daemon(tmp_path, f"--token-file={file}") as served:
        assert status(served.endpoint, "Operator/ListJobs") == "UNAUTHENTICATED"
        secret = run("token", "create", "bob", "--roles=reader", f"--file={file}").out.strip()
        assert status(served.endpoint, "Operator/ListJobs", secret=secret) == "OK"


def test_a_token_sees_and_drains_its_own_jobs_only(tmp_path, monkeypatch):
    (tmp_path / "tokens").write_text(f"alice:node,reader:*:{ALICE}\nbob:operator:team-b-*:{BOB}\n")
    http = f"127.0.0.1:{free_port()}"

    def front_page(secret):
        request = urllib.request.Request(f"http://{http}/api/job", headers={"Authorization": f"Bearer {secret}"})
        with urllib.request.urlopen(request, timeout=60) as reply:
            return [job["id"] for job in json.load(reply)["jobs"]]

    async def story(rdzvctl, make):
        mine = make("team-b-1", "mine", "1")
        await started(mine, make("hidden", "theirs", "1"))
        monkeypatch.setenv(credentials.TOKEN, BOB)
        for command in (["jobs"], ["nodes"], ["events"], ["why", "mine"], ["status"]):
            ended = await rdzvctl(*command)
            assert (ended.code, "team-b-1" in ended.out, "hidden" in ended.out) == (0, True, False), ended
        assert [front_page(ALICE), front_page(BOB)] == [["hidden", "team-b-1"], ["team-b-1"]]
        assert (await rdzvctl("drain", "theirs", "--yes")).code == 3
        assert "not for all jobs" in (await rdzvctl("cordon", "host")).error
        assert (await rdzvctl("drain", "mine", "--yes", "--grace=0", "--reason=für\x1b[2J")).code == 0
        assert r"für\x1b[2J" in (await mine.until(lambda state: state.HasField("removed"))).removed.reason

    with daemon(tmp_path, f"--token-file={tmp_path / 'tokens'}", f"--http={http}") as served:
        monkeypatch.setenv(credentials.TOKEN, ALICE)
        play(served, story)


def test_a_node_cannot_sign_an_operator_with_the_recipe_of_the_manual(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe = "".join(
        re.findall(r"```sh\n(openssl .*?)```", (ROOT / "docs/clusters/tokens-and-tls.md").read_text(), re.DOTALL)
    )
    forge = """
        openssl req -x509 -key node.key -CA node.crt -CAkey node.key -subj /CN=alice -out alice.crt
        cat node.crt >> alice.crt; cat ca.crt >> node.crt"""
    subprocess.run(["sh", "-ec", recipe.replace("DNS:head", "IP:127.0.0.1") + forge], check=True, capture_output=True)
    (tmp_path / "tokens").write_text("alice:operator:*:cn=alice\nnodes:reader:*:cn=node\n")
    for file in list(tmp_path.iterdir()):  # as Notepad saves them
        file.write_text(file.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert ca_warning("node.crt") == ""
    assert any("is a CA" in note for note in parse(["--rdzv-conf=tls_cert=ca.crt", __file__], {}).notes)
    with daemon(
        tmp_path, "--tls-cert=tls.crt", "--tls-key=tls.key", "--tls-client-ca=ca.crt", "--token-file=tokens"
    ) as served:
        monkeypatch.setenv(credentials.CA, "ca.crt")
        monkeypatch.setenv(credentials.KEY, "node.key")
        for certificate, works in (("node.crt", True), ("alice.crt", False)):
            monkeypatch.setenv(CERT, certificate)
            assert (Rdzvctl(served.endpoint).run("jobs").code == 0) is works
    assert "is a CA" not in served.text()
    with daemon(tmp_path, "--tls-cert=ca.crt", "--tls-key=ca.key") as served:
        assert "the certificate in ca.crt is a CA" in served.text()


def test_a_job_that_asks_for_more_nodes_than_the_limit_is_refused(tmp_path):
    async def story(rdzvctl, make):
        node = make("large", "a", "1:3")
        await node.open()
        refused = (await node.until(lambda state: state.HasField("removed"))).removed
        assert (refused.exit_code, "--max-nodes-per-job=2" in refused.reason) == (2, True)
        await started(make("fits", "a", "1:2"))

    with daemon(tmp_path, "--max-nodes-per-job=2") as served:
        play(served, story)
