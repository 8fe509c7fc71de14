"""Endpoints that name an arbiter."""

from __future__ import annotations

import pytest

from rdzv.net.arbiters import Etcd, Folder, format_place, parse_place
from rdzv.net.endpoints import Endpoint
from rdzv.node.cli.options import UsageError, parse

A = Endpoint("a", 2379)


def options(*argv, **environ):
    return parse([*argv, "--no-python", "true"], environ)


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("file:///shared//a b/", Folder("/shared/a b")),
        ("etcd://a,[::1]:7,a", Etcd((A, Endpoint("::1", 7)))),
        (
            "etcd://a/team/x/?ca=/c%26a&user=me&password_file=/p",
            Etcd((A,), "/team/x", ca="/c&a", user="me", password_file="/p"),
        ),
        ("a:2379", (A,)),
    ],
)
def test_workers_read_the_place_that_their_launcher_writes(text, place):
    assert parse_place(text) == parse_place(format_place(place)) == place


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("file://shared", "three slashes"),
        ("/shared/x", "file:///shared/x for a shared folder"),
        ("etcd://", "lacks a member"),
        ("etcd://a:x", "'a:x' is not an address: expected HOST:PORT"),
        ("etcd://a?tls=1", "expected a value for one of ca, cert"),
        ("etcd://a?cert=/c", "cert and key of etcd go together"),
        ("etcd://a/b c", "may have letters"),
        ("zookeeper://a", "is a URL"),
    ],
)
def test_a_wrong_endpoint_is_explained(text, problem):
    with pytest.raises(UsageError, match=problem):
        options(f"--rdzv-endpoint={text}", "--rdzv-id=x")


def test_a_job_in_an_arbiter_needs_a_run_id_and_is_not_standalone():
    with pytest.raises(UsageError, match="name this one with --rdzv-id"):
        options("--rdzv-endpoint=file:///shared")
    found = options("--rdzv-endpoint=file:///shared", "--on-daemon-loss=stop", SLURM_JOB_ID="7")
    assert (found.run_id, found.standalone, found.on_daemon_loss) == ("7", False, "stop")


@pytest.mark.parametrize(
    ("backend", "keys"), [("etcd", "cacert=/a,cert=/c,key=/k"), ("etcd-v2", "ca_cert=/a,ssl_cert=/c,ssl_cert_key=/k")]
)
def test_torchruns_keys_describe_its_etcd(backend, keys):
    found = options(
        f"--rdzv-backend={backend}", "--rdzv-endpoint=a", f"--rdzv-conf=protocol=https,etcd_prefix=/p,{keys}"
    )
    assert found.maybe_etcd == Etcd((A,), "/p", ca="/a", cert="/c", key="/k")
    assert found.endpoints == (Endpoint("a", 29400),), "if no etcd answers"


def test_store_type_file_with_a_host_still_names_a_daemon():
    found = options("--rdzv-endpoint=a:2379", "--rdzv-conf=store_type=file")
    assert (found.arbiter, found.endpoints) == (None, (A,))
