"""The names of release 0.1 work."""

from __future__ import annotations

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import grpc
import pytest

from rdzv.node.cli import options
from rdzv.node.cli.rdzv_conf import parse_rdzv_conf
from rendezvousd import legacy
from rendezvousd.common import aio
from rendezvousd.common.token_lines import parse
from rendezvousd.config import load as config
from rendezvousd.rpc import permissions
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.releases import HERE, etcd_keys

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize(
    ("name", "field", "value"),
    [
        ("grace", "grace_s", 7),
        ("settle", "last_call_s", 7),
        ("settle-max", "last_call_max_s", 7),
        ("grow-after", "growth_delay_s", 7),
        ("grow-max", "growth_delay_max_s", 7),
        ("kill-time", "kill_s", 7),
        ("ended-readable", "ended_job_ttl_s", 7),
        ("calm-soon", "growth_backoff_window_s", 7),
        ("calm-reset", "growth_backoff_reset_s", 70),  # below today's default of the window
    ],
)
def test_an_old_option_works_in_each_source_with_one_warning(tmp_path, name, field, value):
    (tmp_path / "file").write_text(f"{name} = {value}\n")
    variable = f"RENDEZVOUSD_{name.upper().replace('-', '_')}"
    for source in (([f"--{name}", str(value)], {}), ([], {variable: str(value)}), ([f"--config={tmp_path}/file"], {})):
        found = config.load(*source)
        assert getattr(found.timing, field) == value
        [warning] = found.warnings
        assert warning.lower().replace("_", "-").endswith(legacy.OPTIONS[name])
    assert f"--{name} " not in config.parser().format_help()


def test_sources_override_each_other_under_either_name():
    assert config.load(["--settle=1"], {"RENDEZVOUSD_LAST_CALL_TIMEOUT": "2"}).timing.last_call_s == 1
    assert config.load(["--last-call-timeout=1", "--settle=3"], {"RENDEZVOUSD_SETTLE": "2"}).timing.last_call_s == 1


def test_old_keys_of_rdzv_conf():
    conf = parse_rdzv_conf("settle=1,settle_max=2,grow_timeout=3,grow_max=4")
    assert (conf.last_call_s, conf.last_call_max_s, conf.growth_delay_s, conf.growth_delay_max_s) == (1, 2, 3, 4)
    assert (len(conf.notes), conf.notes[0]) == (4, "settle is deprecated: use last_call_timeout")
    with pytest.raises(ValueError, match="mean the same"):
        parse_rdzv_conf("settle=1,last_call_timeout=2")


def test_old_names_of_messages_and_fields():
    old = pb.NodeState(known=pb.Known(round=2), held=pb.Held(phase=pb.HeldPhase.FENCED))
    old.spec.timeouts.settle_ms = 5
    new = pb.NodeReport.FromString(old.SerializeToString())
    assert (new.watermark.round, new.worker_group.phase, new.spec.timeouts.last_call_ms) == (2, pb.LEASE_EXPIRED, 5)
    assert (new.known.round, new.HasField("held"), new.HasField("seen")) == (2, True, False)


def test_old_names_of_phases_are_looked_up():
    assert [pb.HeldPhase.Value(it) for it in ("FENCED", "HELD_PHASE_UNSPECIFIED", "RUNNING")] == [
        pb.LEASE_EXPIRED,
        0,
        pb.RUNNING,
    ]
    assert pb.Held(phase="FENCED").phase == pb.LEASE_EXPIRED
    with pytest.raises(ValueError, match="no value defined"):
        pb.HeldPhase.Value("ABSENT")


def test_a_part_that_was_cut_into_pieces_is_translated():
    head = etcd_keys("0.1")[b"/rendezvousd/jobs/running/head"].partition(b"\n")[2]
    nodes = b'[["u","a",0,2,"",null,"",1.0,null,["r",1,"fenced",2],false,0,false]]'
    pieces = {f"nodes/0+{number}": nodes[number : number + 1] for number in range(len(nodes))}
    [node] = json.loads(legacy.job_record(head, dict(sorted(pieces.items())))[1]["nodes/0"])
    assert node["worker_group"] == {"round_uid": "r", "round": 1, "phase": "lease expired", "alive": 2}


def test_the_token_file_of_a_release_is_read():
    text = (HERE / "0.2" / "tokens").read_text()
    found = [f"{it.name}:{','.join(sorted(it.roles))}:{it.jobs}:{it.secret}" for it in parse(text)]
    assert found == text.splitlines()


@pytest.mark.parametrize(
    ("method", "message", "refusals"),
    [
        ("Close", pb.CloseRequest(), 1),
        ("Leave", pb.LeaveRequest(node_name="a"), 1),
        ("Leave", pb.LeaveRequest(node_uid="u"), 0),
    ],
)
def test_a_hosted_daemon_refuses_operators_of_other_hosts_at_old_routes(monkeypatch, method, message, refusals):
    monkeypatch.setattr(permissions, "is_ours", lambda host: False)
    inner = AsyncMock(return_value=grpc.unary_unary_rpc_method_handler(AsyncMock()))
    details = SimpleNamespace(method=f"/rendezvousd.v1.Rendezvous/{method}")
    context = SimpleNamespace(peer=lambda: "ipv4:192.0.2.1:1", abort=AsyncMock())
    aio.run(aio.run(permissions.LocalOperators().intercept_service(inner, details)).unary_unary(message, context))
    assert context.abort.await_count == refusals


def test_a_node_can_be_named_in_rdzv_conf():
    assert options.parse(["--rdzv-conf=node_name=n1", __file__], {}).node_name == "n1"
