"""The real obstore and botocore against a store on loopback, with dummy keys."""

import asyncio
import json
import os
import socket
import ssl
import subprocess
import threading
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from rdzv.net.run_blocking import run_blocking
from rdzv.rescue.node import departure
from rdzv.rescue.node.rehearsal import verdict
from rdzv.rescue.node.rehearsal.bucket_trial import problem_of
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.places import aws, objects, stored, transfers
from rdzv.rescue.storage.places.bucket_index import Index
from rdzv.rescue.storage.places.storage import open_storage
from rdzv.rescue.storage.places.store_errors import TimedOut
from rdzv.state.errors import Refused, Unreachable
from tests.rescue.unit.mover.movers import body_of, label_of
from tests.support.s3 import URL, Store

pytest.importorskip("obstore")

KEYS = "aws_access_key_id = first\naws_secret_access_key = dummy\n"


@pytest.fixture(autouse=True)
def store(monkeypatch, tmp_path):
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(objects, "BRIEF_S", 0.0)
    with Store() as found:
        for name, value in found.env.items():
            monkeypatch.setenv(name, value)
        yield found


@pytest.fixture
def mover(start):
    found = start("a", bucket=URL)
    found.enter(1)
    return found


@pytest.fixture
def profile(monkeypatch, tmp_path):
    pytest.importorskip("botocore")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    (tmp_path / ".aws").mkdir()
    return lambda text: (tmp_path / ".aws/config").write_text(f"[default]\n{text}\n")


def refusing(count, applies=bool, refusal=(503, "SlowDown")):
    refusals = iter([refusal] * count)
    return lambda request: applies(request) and next(refusals, None)


def together(count, applies):
    barrier = threading.Barrier(count, timeout=30)

    def rule(request):
        try:
            if applies(request):
                barrier.wait()
        except threading.BrokenBarrierError:
            return 400, "TooFewConnections"
        return None

    return rule


def is_part(request):
    return "partNumber" in request.query


def is_fetch(request):
    return request.command == "GET" and request.name.endswith(".shard")


def leave(mover, shards, grace_s):
    """Upload as a launcher does at a notice, and return its warnings."""
    warnings = []

    async def call(*args, **limits):
        return await run_blocking(lambda: mover.call(*args, **limits), within_s=None)

    async def upload():
        process = SimpleNamespace(call=call, is_running=True)
        leaving = departure.Departure(process, SimpleNamespace(place=URL), warnings.append, id)
        leaving.grace_until = asyncio.get_running_loop().time() + grace_s
        await leaving._upload(held, warnings.append)

    held = []
    for shard in shards:
        held.append((mover.fill(shard), replace(shard, training=str(mover.stem))))
        mover.slots.append(mover.slots.pop(0))
    asyncio.run(upload())
    return warnings


def test_all_parts_of_a_nodes_shards_are_under_way_at_once(store, mover, monkeypatch):
    monkeypatch.setattr(transfers, "PART_BYTES", calls.CHUNK_BYTES)
    monkeypatch.setattr(stored, "PART_BYTES", calls.CHUNK_BYTES)
    shards = [label_of(1, rank, size=10 * calls.CHUNK_BYTES - 9) for rank in (0, 1)]
    store.rule = together(20, is_part)
    assert leave(mover, shards, 0) == []
    store.rule = together(10, is_fetch)
    assert mover.fetch(None, shards[1]) == body_of(shards[1])


def test_a_fetch_that_exceeds_the_window_keeps_its_order(start, monkeypatch):
    monkeypatch.setattr(transfers, "WINDOW_BYTES", 2 * transfers.PART_BYTES)
    monkeypatch.setattr(stored, "PART_BYTES", calls.CHUNK_BYTES)
    mover = start("a", bucket=URL)
    mover.write(shard := label_of(1, size=5 * calls.CHUNK_BYTES + 99))
    assert mover.fetch(None, shard) == body_of(shard)


@pytest.mark.parametrize("gigabytes", [1, 48, 800])
def test_a_shard_of_any_size_fits_the_memory_and_the_limit_of_parts(gigabytes):
    with transfers.Window().share(gigabytes << 30) as parts:
        assert parts.size * parts.at_once < 650e6
        assert parts.size * 10_000 > gigabytes << 30


def test_a_link_that_lets_requests_time_out_gets_fewer_until_it_is_quick(store, monkeypatch):
    monkeypatch.setattr(objects, "REQUEST_S", 0.1)
    store.rule = lambda _: time.sleep(30)  # it has stalled
    window = transfers.Window()
    with pytest.raises(TimedOut), window.share(1):
        open_storage(URL).put("file", b"")
    for expected in (16, 64):
        with window.share(1 << 36) as parts:
            assert parts.at_once == expected


def test_a_busy_store_costs_no_upload_and_no_fetch(store, mover, monkeypatch):
    monkeypatch.setattr(transfers, "time", SimpleNamespace(monotonic=time.monotonic, sleep=id))
    rules = refusing(7), refusing(5, is_part), refusing(7, is_fetch)
    store.rule = lambda request: next(filter(None, (rule(request) for rule in rules)), None)
    mover.write(label_of(1))
    assert mover.fetch(None, label_of(1)) == body_of(label_of(1))


@pytest.mark.parametrize(
    ("status", "grace_s", "line"), [(503, 300, "retries for"), (503, 0, "cannot write"), (403, 300, "cannot write")]
)
def test_a_node_with_a_notice_retries_until_its_grace_ends(store, mover, monkeypatch, status, grace_s, line):
    monkeypatch.setattr(transfers, "RETRY_S", 0.0)
    monkeypatch.setattr(departure, "RETRY_S", 0.0)
    store.rule = refusing(5, refusal=(status, "No"))
    (warning,) = leave(mover, [label_of(1)], grace_s)
    assert line in warning
    assert any(name.endswith(".json") for name in store.files) == (line == "retries for")


def test_each_page_of_a_list_is_progress(store):
    store.files.update({f"rescues/a/{number}": b"" for number in range(3)})
    store.page = 1
    events = []
    store.rule = lambda _: events.append("page")
    assert len(open_storage(URL, lambda: events.append("progress")).names("a")) == 3
    assert events[:6] == ["page", "progress"] * 3


@pytest.mark.parametrize(
    ("status", "code", "may_pass"),
    [
        (503, "SlowDown", True),
        (500, "Oops", True),
        (429, "TooMany", True),
        (400, "RequestTimeout", True),
        (400, "ExpiredToken", False),
        (403, "AccessDenied", False),
        (404, "NoSuchBucket", False),
    ],
)
def test_only_an_error_that_may_pass_is_unreachable(store, status, code, may_pass):
    store.rule = lambda _: (status, code)
    storage = open_storage(URL)
    for request in (lambda: storage.names("a"), lambda: storage.put("a", b""), lambda: storage.put("a", iter([b"."]))):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(objects, "PART_RETRY_S", 0.0)
            with pytest.raises(Refused, match=code) as raised:
                request()
        assert isinstance(raised.value, Unreachable) == may_pass


def test_a_missing_file_is_absent_and_a_closed_port_is_not(monkeypatch):
    with pytest.raises(FileNotFoundError):
        open_storage(URL).get("missing", range(1))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(Unreachable, match="Connection refused"):
            open_storage(URL).get("missing", range(1))


@pytest.mark.usefixtures("profile")
@pytest.mark.parametrize("has_botocore", [True, False])
def test_missing_keys_are_a_refusal(store, monkeypatch, has_botocore):
    if not has_botocore:
        monkeypatch.setattr(aws, "find_spec", lambda _: None)
    store.rule = lambda _: (404, "NoRole")
    with pytest.raises(Refused, match="no keys") as raised:
        open_storage(URL).names("a")
    assert not isinstance(raised.value, Unreachable)


def test_a_private_authority_is_named_and_can_be_trusted(tmp_path, monkeypatch):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=store -keyout key -out ca"
    command += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "ca", tmp_path / "key")
    with Store(tls) as private:
        monkeypatch.setenv("AWS_ENDPOINT_URL", private.endpoint)
        with pytest.raises(Refused, match=r"UnknownIssuer.*AWS_CA_BUNDLE") as raised:
            open_storage(URL).names("a")
        assert not isinstance(raised.value, Unreachable)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca"))
        assert problem_of(URL) == ""


@pytest.mark.parametrize("source", ["file", "program"])
def test_the_next_request_has_renewed_keys(store, profile, tmp_path, source):
    profile(f"credential_process = cat {tmp_path}/keys")
    storage = open_storage(URL)
    for key in ("first", "second"):
        soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 300))
        keys = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": "dummy", "Expiration": soon}
        (tmp_path / "keys").write_text(json.dumps(keys))
        if source == "file":
            profile(KEYS.replace("first", key))
            os.utime(tmp_path / ".aws/config", (0, len(key)))
        storage.names("a")
        assert f"Credential={key}/" in store.last.headers["Authorization"]


def test_the_region_is_that_of_the_store_or_else_of_the_variable_or_the_profile(store, profile, monkeypatch):
    def region():
        open_storage(URL).names("a")
        return store.last.headers["Authorization"].split("/")[2]

    def redirect(request):
        request.more["x-amz-bucket-region"] = "of-store"
        return "/of-store/" not in request.headers.get("Authorization", "") and (301, "PermanentRedirect")

    profile(f"{KEYS}region = of-profile")
    assert region() == "of-profile"
    monkeypatch.setenv("AWS_REGION", "of-variable")
    assert region() == "of-variable"
    store.rule = redirect
    assert region() == "of-store"


@pytest.mark.parametrize("source", ["profile", "services", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
@pytest.mark.parametrize(("style", "url"), [("virtual", "bucket.localhost:{}"), ("path", "localhost:{}/bucket")])
def test_endpoint_and_addressing_style_are_those_of_the_aws_tools(store, profile, monkeypatch, source, style, url):
    for name in ("HTTP_PROXY", "HTTPS_PROXY"):  # so that no name is looked up, and no request leaves
        monkeypatch.setenv(name, store.endpoint)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    endpoint = f"http://localhost:{store.server_port}"
    line = f"endpoint_url = {endpoint}"
    texts = {"profile": line, "services": f"services = own\n[services own]\ns3 =\n  {line}"}
    profile(f"{KEYS}s3 =\n  addressing_style = {style}\n{texts.get(source, '')}")
    if source not in texts:
        monkeypatch.setenv(source, endpoint)
    open_storage(URL).put("file", b"")
    assert store.last.path == f"http://{url.format(store.server_port)}/rescues/file"


@pytest.mark.parametrize(
    ("denied", "doing"), [("list-type", "list"), ("partNumber", "write to"), ("", "read from"), ("delete", "delete in")]
)
def test_a_rehearsal_names_the_right_that_the_keys_lack(store, denied, doing):
    store.rule = lambda request: denied in (request.query or [""]) and (403, "AccessDenied")
    found = verdict.with_bucket(verdict.Conclusion(True, ("passed",)), URL, problem_of(URL))
    assert not found.is_same
    assert found.lines[0].startswith(f"rehearsal failed: this node cannot {doing} {URL}: ")
    assert len(store.files) == (denied == "delete")


def test_a_refused_delete_reaches_the_worker(store, mover):
    mover.write(label_of(1))
    store.rule = lambda request: "delete" in request.query and (403, "AccessDenied")
    with pytest.raises(Refused, match="AccessDenied"):
        mover.call(calls.Tidy(training="abc", name=label_of(1).name, is_complete=False))


@pytest.mark.parametrize(("content", "span"), [(b"", range(9)), (b"short", range(5, 9))])
def test_a_range_after_the_end_of_a_file_is_empty_as_on_a_mount(content, span):
    storage = open_storage(URL)
    storage.put("file", content)
    assert storage.get("file", span) == b""


def test_several_nodes_note_one_success(store):
    for _ in range(2):
        Index(open_storage(URL)).note_success(Owner(job="job", lineage="task", run="run"))
    assert list(store.files.values()) == [b""]
