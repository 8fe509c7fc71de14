"""The options of a job with services, and what its processes get."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from rdzv.node.cli.job_size import size_warning
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.launcher.worker_env import worker_argv, zygote_plan
from rendezvousd.common.services import Need, ServiceHosts
from tests.node.unit.agent.agent_node import AgentSim

pytestmark = pytest.mark.smoke


def options(*words, args=()):
    return parse(["--rdzv-endpoint=head", *words, __file__, *args], {})


def test_needs_are_sorted_and_count_1_by_default():
    assert options("--needs=reward-model", "--needs=gen:2").needs == (Need("gen", 2), Need("reward-model", 1))


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("--needs=gen:0", "expected a count of 1 to 1024"),
        ("--needs=gen:two", "expected NAME or NAME:COUNT"),
        ("--needs=a-b,a_b", "expected each service once"),
        ("--needs=", "expected a name"),
        ("--service=Gen", "expected a name"),
        ("--needs=gen --recovery=inprocess", "not supported together with --recovery=inprocess"),
        ("--service=gen --on-daemon-loss=stop", "not supported together with --on-daemon-loss=stop"),
        ("--needs=gen --rehearse", "not supported together with --rehearse"),
        ("--service=gen --rescue", "not supported together with --rescue"),
        ("--service=gen --needs=other", "not supported together with --needs"),
        ("--service=gen --nproc-per-node=8", "a service is one process"),
        ("--needs=gen --standalone", "need a place to meet"),
    ],
)
def test_what_is_not_supported_is_refused_in_one_line(words, why):
    with pytest.raises(UsageError, match=why):
        options(*words.split())


def test_a_service_ignores_the_options_of_the_trainer_with_a_note():
    service = options("--service=gen", "--nnodes=4", "--hang-timeout=5")
    assert (service.max_nodes, service.hang_limits.exist, service.start_method) == (1, False, "exec")
    assert service.notes == (
        "a service ignores --nnodes, --hang-timeout; the nodes that train set the options of the job",
    )


@pytest.mark.parametrize("macro", ["${hosts.gne}", "${hosts.gen.2}", "${service_index}"])
def test_a_macro_without_a_value_is_refused_before_the_node_joins(macro):
    with pytest.raises(UsageError, match=re.escape(f"{macro} has no value")):
        options("--needs=gen:2", args=[macro])


def test_macros_are_replaced_only_in_a_job_with_services():
    args = ("${hosts.gen}", "http://${hosts.gen.1}:80", "${rank0_host}", "${HOME}")
    plain = AgentSim().assignment(1)
    seat = replace(plain, services=(ServiceHosts("gen", ("x", "y")),))
    trainer = options("--needs=gen:2", args=args)
    assert worker_argv(trainer, {}, 0, seat)[3:] == ("x,y", "http://y:80", "10.0.0.1", "${HOME}")
    assert worker_argv(options(args=args), {}, 0, plain)[3:] == args
    assert "RENDEZVOUSD_HOSTS_GEN" in zygote_plan(trainer, {}).varies


def test_the_services_in_a_step_of_srun_are_not_taken_for_spares():
    trainer = options("--needs=gen:2")
    assert size_warning(trainer, {"SLURM_STEP_NUM_NODES": "3", "SLURM_STEP_NUM_TASKS": "3"}) == ""
    assert size_warning(trainer, {"SLURM_STEP_NUM_NODES": "1", "SLURM_STEP_NUM_TASKS": "3"}) == ""
    assert "give rdzvrun --nnodes=2" in size_warning(trainer, {"SLURM_STEP_NUM_NODES": "4"})
