"""The certificate of --secure, and the secrets that have its digest (Pinned)."""

from __future__ import annotations

import errno
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from rdzv.net import credentials, pinning
from rdzv.net.endpoints import Endpoint
from rdzv.net.store_calls import Caller, Declined, NoAnswer
from rendezvousd.common.token_file import make_token_file
from rendezvousd.common.token_lines import digest_in
from rendezvousd.config.load import ConfigError, load
from rendezvousd.v1 import store_pb2
from tests.support.certificates import make_certificates
from tests.support.daemon import daemon
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.wire.ctl import Rdzvctl

CHOSEN = "0123456789abcdef-of-my-choice"
WITHOUT_DIGEST = f"# rendezvousd tokens, version 1\nowner:node,operator,reader:*:{CHOSEN}\n"


@pytest.fixture
def tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the token file of --secure, which does not exist yet."""
    (path := tmp_path / "rendezvousd/tokens").parent.mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    yield path
    credentials._unchecked.clear()  # another test may get the port


def jobs(endpoint: str, secret: str) -> tuple[int, str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(credentials.TOKEN, secret)
        ended = Rdzvctl(endpoint).run("jobs")
    return ended.code, ended.error


def secret_of(path: Path) -> str:
    return credentials.token({credentials.TOKEN_FILE: str(path)})


def create(path: Path, name: str) -> str:
    return Rdzvctl("localhost").run("token", "create", name, "--roles=reader", f"--file={path}").out.strip()


def test_secure_encrypts_and_its_page_does_not_use_the_key(tokens: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with daemon(tokens.parent, "--secure", f"--http=127.0.0.1:{(page := free_port())}") as served:
        owner, reader = secret_of(tokens), create(tokens, "reader")
        assert digest_in(owner) == digest_in(reader) != ""
        assert jobs(served.endpoint, owner) == jobs(served.endpoint, reader) == (0, "")
        assert pinning.fetch(Endpoint("127.0.0.1", served.port), 30) == Path(f"{tokens}.crt").read_text()
        assert "requires a token: set RENDEZVOUSD_TOKEN_FILE" in jobs(served.endpoint, "")[1]
        with urlopen(f"http://127.0.0.1:{page}/healthz") as reply:
            assert reply.status == 200
        monkeypatch.setenv(credentials.TOKEN_FILE, str(tokens))
        assert "reader is revoked" in Rdzvctl(served.endpoint).run("token", "revoke", "reader").out
        assert "plain text" not in served.text()
    assert Path(f"{tokens}.key").stat().st_mode & 0o777 == 0o600
    assert "PRIVATE KEY" not in tokens.read_text() + Path(f"{tokens}.crt").read_text()


@pytest.mark.parametrize("why", ["does not use TLS", "has another certificate"])
@pytest.mark.parametrize("has_met_its_daemon", [False, True])
def test_pinned_a_secret_goes_to_no_other_server(tokens: Path, why: str, has_met_its_daemon: bool) -> None:
    make_token_file(tokens, with_key=True)
    make_token_file(others := tokens.with_name("others"), with_key=why != "does not use TLS")
    secret = secret_of(tokens)
    if has_met_its_daemon:  # then only gRPC checks the server
        pinning._checked[digest_in(secret)] = Path(f"{tokens}.crt").read_text()
    with daemon(tokens.parent, f"--token-file={others}") as other, threaded_proxy(other.port) as relay:
        captured = relay.record()
        code, error = jobs(relay.endpoint, secret)
        assert (code, f"the token is not for the server at {relay.endpoint}, which {why}" in error) == (2, True), error
        assert "refused" not in other.text()
    assert secret[:16].encode() not in captured


def test_pinned_an_open_channel_in_plain_text_does_not_send_a_new_secret(
    tokens: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens.write_text(WITHOUT_DIGEST)
    monkeypatch.setenv(credentials.TOKEN_FILE, str(tokens))
    request = store_pb2.CheckRequest(scope=store_pb2.Scope(run_id="job", job_uid="uid", round_uid="uid"))
    with daemon(tokens.parent) as served, threaded_proxy(served.port) as relay:
        captured, caller = relay.record(), Caller((Endpoint("127.0.0.1", int(relay.endpoint.split(":")[1])),))
        for _ in range(2):
            with pytest.raises((Declined, NoAnswer)):  # there is no such job
                caller.call("Check", request, store_pb2.CheckReply, 0.5)
            if not digest_in(secret_of(tokens)):
                tokens.unlink()
                make_token_file(tokens, with_key=True)
    assert CHOSEN.encode() in captured
    assert secret_of(tokens)[:16].encode() not in captured


def test_a_daemon_without_the_key_names_the_file_and_serves_with_its_copy(tokens: Path) -> None:
    make_token_file(tokens, with_key=True)
    shutil.copy(tokens, copy := tokens.with_name("copy"))
    with pytest.raises(ConfigError, match=rf"token owner needs its daemon's key in {copy}\.key \(No such .*\): copy"):
        load(["--secure", f"--token-file={copy}"], {})
    with pytest.raises(ConfigError, match=r"token RENDEZVOUSD_TOKEN needs its daemon's key in /none/\S+tokens\.key"):
        load([], {credentials.TOKEN: secret_of(tokens), "XDG_STATE_HOME": "/none"})
    make_token_file(tokens.with_name("others"), with_key=True)
    for content, why in ((tokens.with_name("others.key").read_text(), "it has another key"), ("", "expected a key")):
        Path(f"{copy}.key").write_text(content)
        with pytest.raises(ConfigError, match=why):
            load([f"--token-file={copy}"], {})
    shutil.copy(f"{tokens}.key", f"{copy}.key")
    with daemon(tokens.parent, f"--token-file={copy}") as served, socket.create_server(("127.0.0.1", 0)) as silent:
        assert jobs(f"127.0.0.1:{silent.getsockname()[1]},{served.endpoint}", secret_of(tokens)) == (0, "")


def test_a_running_daemon_takes_the_token_file_and_the_key_of_another(tokens: Path) -> None:
    make_token_file(first := tokens.with_name("first"), with_key=True)
    with daemon(tokens.parent, "--secure") as second:
        shutil.copy(f"{first}.key", f"{tokens}.key")
        shutil.copy(first, tokens)
        assert jobs(second.endpoint, secret_of(first)) == (0, "")


@pytest.mark.parametrize("is_default", [True, False])
def test_a_file_without_digests_stays_in_plain_text_until_the_printed_command(tokens: Path, is_default: bool) -> None:
    path, options = (tokens, []) if is_default else (own := tokens.with_name("my tokens"), [f"--token-file={own}"])
    path.write_text(WITHOUT_DIGEST)
    with daemon(tokens.parent, "--secure", *options) as served:
        assert not digest_in(reader := create(path, "reader"))
        assert path.read_text().startswith(WITHOUT_DIGEST)
        assert jobs(served.endpoint, CHOSEN) == jobs(served.endpoint, reader) == (0, "")
        assert not pinning.fetch(Endpoint("127.0.0.1", served.port), 30)
        [line] = [line for line in served.text().splitlines() if line.startswith("connections are in plain text")]
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", line.partition("after: ")[2]], check=True, env=env, capture_output=True)
    with daemon(tokens.parent, "--secure", *options) as served:
        assert digest_in(secret_of(path))
        assert jobs(served.endpoint, secret_of(path)) == (0, "")


def test_the_users_certificates_take_the_place_of_the_digest(tokens: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_certificates(folder := tokens.parent)
    own = [f"--tls-cert={folder}/server.crt", f"--tls-key={folder}/server.key"]
    assert not digest_in(secret_of(Path(load(["--secure", *own], os.environ).token_file)))
    secret = create(path := folder / "new", "reader")
    Path(f"{path}.key").unlink()
    monkeypatch.setenv(credentials.CA, f"{folder}/ca.crt")
    with daemon(folder, f"--token-file={path}", *own) as served:
        assert jobs(served.endpoint, secret) == (0, "")


@pytest.mark.parametrize("written", [0, 1])
def test_a_full_disk_leaves_no_part_of_a_file(tokens: Path, monkeypatch: pytest.MonkeyPatch, written: int) -> None:
    room = iter(range(written))

    def fsync(_descriptor: int) -> None:
        if next(room, None) is None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fsync)
        with pytest.raises(ConfigError, match="No space left"):
            load(["--secure"], os.environ)
        assert not create(tokens, "reader")
    assert {path.name for path in tokens.parent.iterdir()} <= {"tokens.key", "tokens.crt"}
    assert load(["--secure"], os.environ).is_pinned
