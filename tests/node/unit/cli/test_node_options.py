"""rdzvrun and the torchrun backend describe a node in the same way."""

import os
from dataclasses import fields, replace
from pathlib import Path

import pytest
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.run import config_from_args, get_args_parser

from rdzv.net.arbiters import Etcd
from rdzv.node.cli.option_table import ARGUMENTS
from rdzv.node.cli.options import Options, UsageError, parse
from rdzv.node.cli.rdzv_conf import KEYS, RdzvConf
from rdzv.node.connection.agent_config import agent_config
from rdzv.node.connection.convert import identity
from rdzv.node.hosting.host_plan import host_plan
from rdzv.torchrun.parameters import node_options
from rdzv.torchrun.torch_internals import entry_of
from rendezvousd.config.load import load

pytestmark = pytest.mark.smoke

SCRIPT = __file__
SLURM = {"SLURM_JOB_ID": "7", "SLURM_NODEID": "3", "SLURM_STEP_ID": "1", "SLURM_STEP_NUM_TASKS": "4"}


@pytest.fixture(autouse=True)
def _environ(monkeypatch):
    monkeypatch.setattr(os, "environ", {})  # torch's parser reads and writes it


def under_torchrun(argv, environ):
    """Return the node of stock torchrun with this command line. Its `launch_agent` builds the same parameters."""
    config, entrypoint, args = config_from_args(get_args_parser().parse_args(["--rdzv-backend=rendezvousd", *argv]))
    params = RendezvousParameters(
        config.rdzv_backend,
        config.rdzv_endpoint,
        config.run_id,
        config.min_nodes,
        config.max_nodes,
        local_addr=config.local_addr,
        **config.rdzv_configs,
    )
    found = node_options(params, config, entry_of(entrypoint, args), environ)
    return replace(found, shutdown_timeout_s=round(found.shutdown_timeout_s))  # without torch's monitor interval


@pytest.mark.parametrize("environ", [{}, SLURM, {"PET_NODE_RANK": "1", "PBS_JOBID": "9"}], ids=["bare", "slurm", "pbs"])
@pytest.mark.parametrize(
    "line",
    [
        SCRIPT,
        f"--nnodes=2:4 --nproc-per-node=3 --max-restarts=2 --rdzv-id=job --local-addr=10.0.0.5 {SCRIPT} --lr 3",
        "--nnodes=2 --role=trainer -m package.train --node_rank 1",
        "--no-python python -u train.py",
        f"--run-path {SCRIPT} x",
        f"--rdzv-conf=last_call_max=4,grow=polite,topology=rack,submission=s,is_host=1,lease=9 {SCRIPT}",
        f"--rdzv-conf=is_host=0 {SCRIPT}",
        f"--rdzv-endpoint=etcd://head --rdzv-id=job {SCRIPT}",
    ],
    ids=["plain", "sizes", "module", "program", "path", "keys", "no-host", "etcd"],
)
def test_both_launchers_join_and_host_alike(line, environ):
    argv = ["--rdzv-endpoint=head", *line.split()]
    ours, torchs = parse(argv, environ), under_torchrun(argv, environ)
    assert identity(torchs, "uid") == identity(ours, "uid")
    assert host_plan(torchs) == host_plan(ours)


def test_commands_of_one_allocation_have_their_own_run_ids_under_torchrun():
    specs = [identity(under_torchrun(["--rdzv-endpoint=head", name], SLURM), "uid").spec for name in ("a.py", "b.py")]
    assert len({"", *(spec.command.own_run_id for spec in specs)}) == 3


def test_a_function_is_no_command():
    params = RendezvousParameters("rendezvousd", "head", "job", 1, 1, max_restarts=3.0)
    spec = identity(node_options(params, None, entry_of(print, [object()]), SLURM), "uid").spec
    assert (spec.HasField("command"), spec.entry_digest, spec.max_restarts) == (False, b"", 3)


def test_the_shape_of_a_round_is_given_by_keys_under_torchrun():
    argv = ["--rdzv-endpoint=head", "--nnodes=3:13"]
    ours = parse([*argv, "--node-multiple=2", "--segment-size=3", SCRIPT], SLURM)
    torchs = under_torchrun([*argv, "--rdzv-conf=node_multiple=2,segment_size=3", SCRIPT], SLURM)
    assert (torchs.min_nodes, torchs.max_nodes) == (6, 12)
    assert identity(torchs, "uid") == identity(ours, "uid")
    assert "this node has no domain" in torchs.notes[0]
    with pytest.raises(UsageError, match="node_multiple=0: expected a whole number"):
        under_torchrun([*argv, "--rdzv-conf=node_multiple=0", SCRIPT], {})


def test_torchs_agent_gets_no_limit_that_it_cannot_keep():
    options = under_torchrun(["--rdzv-endpoint=head", "--rdzv-conf=daemon_loss_timeout=5,spare_timeout=6", SCRIPT], {})
    config = agent_config(options, "uid", options.endpoints)
    assert (config.daemon_loss_timeout_s, config.no_progress_restarts, config.spare_timeout_s) == (None, 0, 6)
    assert "daemon_loss_timeout has no effect" in options.notes[0]


def test_each_row_names_a_field():
    assert {row.field for row in ARGUMENTS.values() if row.read} <= {it.name for it in fields(Options)}
    assert {key.field for key in KEYS.values() if key.field} <= {it.name for it in fields(RdzvConf)}


@pytest.mark.parametrize(("words", "meant"), [("1 2 yes True t Y", True), ("0 no FALSE f n", False)])
def test_all_switches_accept_the_same_words(words, meant):
    for word in words.split():
        assert parse([SCRIPT], {"PET_LOG_TIME": word}).log_time is meant
        assert parse([f"--rdzv-conf=trust_folder={word}", SCRIPT], {}).rdzv_conf.trusts_folder is meant
        assert load([], {"RENDEZVOUSD_INSECURE": word}).insecure is meant


def test_notes_follow_the_endpoint(tmp_path: Path):
    def options(endpoint, conf="etcd_prefix=/p"):
        return parse(
            ["--rdzv-backend=etcd", "--rdzv-id=j", f"--rdzv-endpoint={endpoint}", f"--rdzv-conf={conf}", SCRIPT], {}
        )

    unknown = options("head")
    assert unknown.notes == (
        "--rdzv-backend=etcd: the rendezvousd daemon is used instead",
        "--rdzv-conf: etcd_prefix has no effect: nodes connect to the daemon, not to etcd",
    )
    assert isinstance(unknown.maybe_etcd, Etcd)
    assert replace(unknown, arbiter=unknown.maybe_etcd, endpoints=()).notes == ()
    (note,) = options("etcd://head").notes
    assert note.startswith("--rdzv-conf: etcd_prefix has no effect: write etcd://HOST/PREFIX")
    assert not any("store_type" in note for note in options(tmp_path, "store_type=file").notes)
