"""The file with tokens."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
from pathlib import Path

import grpc
import pytest

from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint
from rendezvousd.common import rereading
from rendezvousd.common.token_lines import parse, useless_lines
from rendezvousd.config import load as config
from rendezvousd.core.settings import Timing
from rendezvousd.rpc.tls import ServerCertificate
from rendezvousd.rpc.tokens import Tokens, owner
from tests.support.certificates import make_certificates

pytestmark = pytest.mark.smoke

SECRET = "0123456789abcdef"


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (SECRET, "expected name:roles:jobs:secret"),
        (f"a:node:{SECRET}", "expected name:roles:jobs:secret"),
        (f"a:admin:*:{SECRET}", "role admin: expected node, operator, reader, separated by commas"),
        ("a:node:*:short", "the secret is too short: expected at least 16 characters"),
        ("# rendezvousd tokens, version 3", "its version is 3"),
    ],
)
def test_a_wrong_line_is_named_without_its_secret(line: str, why: str) -> None:
    with pytest.raises(ValueError, match=why) as error:
        parse(line)
    assert SECRET not in str(error.value)


def test_the_daemon_of_one_job_accepts_a_secret_alone() -> None:
    assert parse(f"{SECRET}\n", one_job=True) == (owner("owner", SECRET),)


def test_a_new_token_is_valid_at_once(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    file.write_text(f"a:node:*:{SECRET}\n")
    tokens = Tokens(str(file))
    new = "fedcba9876543210"
    assert tokens.find(new) is None
    file.write_text(f"a:node:*:{SECRET}\nb:node:*:{new}\n")
    asyncio.run(tokens.update())
    assert tokens.find(new) is not None


def test_a_file_that_cannot_be_used_is_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "tokens"
    good = f"a:node:*:{SECRET}\n"
    file.write_text(good)
    tokens = Tokens(str(file))
    for text in ("a:node", good, "a:node"):
        file.write_text(text)
        for _ in range(3):  # the daemon looks once a second
            tokens.refresh()
        assert tokens.find(SECRET) is not None
    assert len(caplog.messages) == 2, caplog.messages


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_files_are_read_as_editors_save_them(tmp_path, encoding, newline):
    def saved(text):
        (tmp_path / "file").write_text(text, encoding=encoding, newline=newline)
        return str(tmp_path / "file")

    path = saved(f"#old:node:*:{'x' * 16}\nb:node:*:cn=Team #1 # ops\n a:node:*:{SECRET}  # für: a:b:c\n")
    tokens = Tokens(path)
    assert (len(tokens), tokens.find("x" * 16), tokens.find(SECRET).token.name) == (2, None, "a")
    assert tokens.find_certificate((), "Team #1").token.name == "b"
    assert credentials.token({credentials.TOKEN_FILE: path}) == SECRET
    assert credentials.token({credentials.TOKEN_FILE: saved(f"{SECRET} # since 12:00:00: mine")}) == SECRET
    assert config.load(["--config", saved("heartbeat = 2\n")], {}).timing.heartbeat_s == 2


def test_a_comment_in_a_joined_file_stays_a_comment(tmp_path):
    parts = (f"a:node:*:{SECRET}\r\n", f"#old:node:*:{'x' * 16}\r\n")
    (tmp_path / "file").write_bytes(b"".join(part.encode("utf-8-sig") for part in parts))
    assert len(Tokens(str(tmp_path / "file"))) == 1


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_a_file_in_another_encoding_is_named(tmp_path, encoding):
    (path := tmp_path / "file").write_text(f"# für\na:node:*:{SECRET}\n", encoding=encoding)
    line = f"{path}: expected text in UTF-8: save the file as UTF-8$"
    with pytest.raises(OSError, match="save the file as UTF-8"):
        Tokens(str(path))
    with pytest.raises(credentials.CredentialsError, match=line):
        credentials.token({credentials.TOKEN_FILE: str(path)})
    for name in (credentials.CA, credentials.CERT):
        with pytest.raises(credentials.CredentialsError, match=f"{name}={line}"):
            credentials.tls((), {name: str(path)})
    for options in (["--config", str(path)], [f"--tls-cert={path}", f"--tls-key={path}"]):
        with pytest.raises(config.ConfigError, match=line):
            config.load(options, {})


def test_an_empty_file_closes_the_daemon_unless_it_is_being_written(tmp_path, monkeypatch):
    file = tmp_path / "tokens"
    file.write_text(f"a:node:*:{SECRET}\n")
    tokens = Tokens(str(file))
    file.write_text("")
    for look_s, is_valid in ((1000.0, True), (0.0, False)):
        monkeypatch.setattr("rendezvousd.rpc.tokens.LOOK_S", look_s)
        tokens.refresh()
        assert (tokens.find(SECRET) is not None) is is_valid
    with pytest.raises(ValueError, match="it has no token"):
        Tokens(str(file))


def test_a_file_of_3_gb_is_refused_in_one_line_and_the_old_tokens_stay(tmp_path, caplog):
    file = tmp_path / "tokens"
    file.write_text(f"a:node:*:{SECRET}\n")
    tokens = Tokens(str(file))
    os.truncate(file, 3 << 30)
    limit = "expected a text file of at most 16 MiB"
    tokens.refresh()
    assert limit in caplog.text
    assert tokens.find(SECRET) is not None
    with pytest.raises(credentials.CredentialsError, match=limit):
        credentials.token({credentials.TOKEN_FILE: str(file)})
    with pytest.raises(config.ConfigError, match=limit):
        config.load([f"--config={file}"], {})


@pytest.mark.parametrize(("name", "reason"), [("large", "at most 16 MiB"), (".", "Is a directory")])
def test_a_certificate_that_cannot_be_read_is_refused_with_its_option(tmp_path, name, reason):
    with (tmp_path / "large").open("wb") as file:
        file.truncate(3 << 30)
    with pytest.raises(config.ConfigError, match=f"--tls-cert=.*{reason}"):
        config.load([f"--tls-cert={tmp_path / name}", f"--tls-key={tmp_path / name}"], {})


def test_blanks_around_a_field_do_not_count_and_a_file_of_0_13_loads(tmp_path):
    short = "x" * 15
    lines = [f"a : node , reader : exp #1-* : {SECRET}", f"b:node: : {short}", "c:node:*: cn=a long common name"]
    (file := tmp_path / "tokens").write_text("\n".join(lines))
    tokens = Tokens(str(file))
    grant = tokens.find(credentials.token({credentials.TOKEN_FILE: str(file)}))
    assert (grant.token.name, grant.roles, grant.token.jobs) == ("a", {"node", "reader"}, "exp #1-*")
    assert [tokens.find(short).covers(run_id) for run_id in ("", "job")] == [False, False]
    of_old_launcher = credentials.with_digest(f"worker.{credentials.key_id(' ' + SECRET)}.proof", "")
    assert tokens.find(f" {SECRET}").token.name == tokens.find(of_old_launcher).token.name == "a"
    assert (tokens.needs_client_ca, tokens.find_certificate((), "a long common name").token.name) == (False, "c")


def test_each_line_that_opens_no_job_is_named_and_gains_none(tmp_path, caplog):
    useless = ["exp-*,test-*", "exp-* test-*", "{exp,test}-*", '"exp-*"', " "]
    lines = [f"t:node:{jobs}:{SECRET}{at}" for at, jobs in enumerate([*useless, "*", "my job", "exp[,-]*"])]
    lines += [f"shadowed:node:a:{SECRET}", f"last:node:b:{SECRET}", "c:node:a:cn=x", "shadowed:node:b:cn=x"]
    (file := tmp_path / "tokens").write_text("\n".join(lines))
    tokens = Tokens(str(file))
    assert [int(line.split()[1]) for line in useless_lines(file.read_text())] == [1, 2, 3, 4, 5, 9, 12]
    assert (len(caplog.messages), SECRET in caplog.text) == (7, False)
    assert not any(tokens.find(f"{SECRET}{at}").covers("exp-1") for at in range(len(useless)))


def test_a_certificate_in_der_is_named(tmp_path):
    (path := tmp_path / "cert").write_bytes(b"\x30\x82\x03\x0f\x30\x82\x01\xf7")
    with pytest.raises(config.ConfigError, match="expected PEM, and this is DER"):
        config.load([f"--tls-cert={path}", f"--tls-key={path}"], {})


def test_the_last_value_serves_while_one_read_hangs(monkeypatch):
    responds, reads = threading.Event(), []

    def read():
        reads.append(len(reads))
        assert len(reads) == 1 or responds.wait(60)
        return reads[-1]

    async def in_loop():
        await rereader.update()
        return rereader.value()

    rereader = rereading.Rereader(read)
    with monkeypatch.context() as patch:
        patch.setattr(rereading, "SLOW_S", 0.01)
        assert [rereader.value(), rereader.value(), asyncio.run(in_loop()), rereader.value()] == [0] * 4
    assert len(reads) <= 2
    responds.set()
    monkeypatch.setattr(rereading, "SLOW_S", 600)
    assert rereader.value() == 2


def test_a_connection_waits_for_the_hung_files_of_both_sides_well_within_the_reconnect_grace(tmp_path, monkeypatch):
    make_certificates(tmp_path)
    (tmp_path / "token").write_text(SECRET)
    environ = {credentials.TOKEN_FILE: str(tmp_path / "token"), credentials.CA: str(tmp_path / "ca.crt")}
    monkeypatch.setattr(credentials, "_rereaders", {})
    credentials.tls([Endpoint("head", 1)], environ)
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda _, at_handshake, **__: at_handshake)
    at_handshake = ServerCertificate(str(tmp_path / "server.crt"), str(tmp_path / "server.key"), "").credentials()
    limits, wait = [], concurrent.futures.wait
    monkeypatch.setattr(rereading, "in_thread", lambda *_: concurrent.futures.Future())
    monkeypatch.setattr(concurrent.futures, "wait", lambda reads, limit_s: limits.append(limit_s) or wait(reads, 0))
    assert credentials.tls([Endpoint("head", 1)], environ)[0] is not None
    assert len(limits) == 2
    assert sum(limits) <= Timing().grace_s / 2
    assert at_handshake() is None, "the daemon keeps its certificate"
    assert len(limits) == 3
    assert sum(limits) <= Timing().grace_s * 2 / 3
