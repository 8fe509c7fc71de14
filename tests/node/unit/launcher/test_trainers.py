"""Which workers get the hooks for unchanged trainers, and the line of a job that lacks them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import parse
from rdzv.node.launcher.trainers import ELASTIC_HOOKS, FIXED_HOOKS, Trainers, obstacle
from rdzv.node.launcher.watch.pages import Pages

pytestmark = pytest.mark.smoke

SEAT = Assignment(
    round=1, round_uid="u", group_rank=0, group_size=1, first_rank=0, slots=1, world_size=1, role_first_rank=0,
    role_world_size=1, restart_count=0, max_restarts=0, master_addr="a", master_port=1, master_offer_id="o",
)  # fmt: skip


def options_of(tmp_path, *words):
    (script := tmp_path / "train.py").write_text("pass")
    script.chmod(0o755)
    return parse([*words, str(script)], {})


@pytest.mark.parametrize("option", ["--rdzv-conf=same_training=0", "--progress=off", "--no-python"])
def test_a_node_without_the_hooks_names_its_option_at_the_first_resize(tmp_path, option):
    options, lines = options_of(tmp_path, option), []
    assert obstacle(options, {})
    trainers = Trainers(options, {}, lines.append)
    for size, count in ((1, 0), (1, 0), (2, 1), (1, 1)):
        assert trainers.begin_round(replace(SEAT, world_size=size), Pages()) == ()
        assert len(lines) == count
    assert option.removeprefix("--rdzv-conf=") in lines[0]


def test_the_round_decides_about_the_hooks(tmp_path):
    options, lines = options_of(tmp_path), []
    assert not obstacle(options, {})
    trainers, seat = Trainers(options, {}, lines.append), replace(SEAT, same_training=True)
    assert trainers.begin_round(seat, Pages()) == FIXED_HOOKS
    assert trainers.begin_round(replace(seat, world_size=2, elastic_nodes=4), Pages()) == ELASTIC_HOOKS
    assert not lines
    assert trainers.begin_round(replace(SEAT, world_size=3), Pages()) == ()
    assert "another node" in lines[0]
