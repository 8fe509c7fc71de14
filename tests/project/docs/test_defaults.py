"""The defaults and limits in the documentation and in --help are those of the code."""

from __future__ import annotations

import importlib
import re
from dataclasses import replace
from functools import reduce

import pytest

from rdzv.node.cli.option_table import ARGUMENTS
from rdzv.node.cli.options import parse
from rendezvousd.config.load import load
from rendezvousd.config.options import OPTIONS, Config
from tests.project.docs.pages import PAGES
from tests.support.paths import ROOT

LINE = ["--nnodes=1:2", "--rdzv-endpoint=head", "--rdzv-id=job"]
UNITS = {"s": 1, "KiB": 2**10, "MiB": 2**20, "": 1}
VALUE = r"([\d,.]*\d) ?(s|KiB|MiB|)\b"
DAEMON = {it.name for it in OPTIONS}
BACKENDS = {
    "leader-ttl": ["--backend=etcd", "--etcd-endpoints=etcd:2379"],
    "folder-ttl": ["--backend=folder", "--folder=/shared"],
}
# A page, its words with {} for the value, and the constant: a module and the attributes below it.
CONSTANTS = [
    ("reference/limits", "until the daemon is {} old", "rdzv.node.hosting.hosting:STALE_NAME_S"),
    ("reference/limits", "line of output | {}", "rdzv.node.output.line_prefixer:LINE_MAX"),
    ("reference/limits", "a slow console | {}", "rdzv.node.output.writer:PENDING_MAX"),
    ("reference/limits", "a log folder that hangs | {}", "rdzv.node.output.log_writer:PENDING_MAX"),
    ("reference/limits", "at the launcher's exit | {}", "rdzv.node.output.log_writer:HUNG_S"),
    (
        "reference/failure-rules",
        "step of a round | {} times",
        "rdzv.node.agent.diagnosis.hang_limits:FIRST_STEPS_FACTOR",
    ),
    (
        "reference/failure-rules",
        "3 times the longest so far, and at least {}",
        "rdzv.node.agent.diagnosis.hang_limits:LEARNT_MIN_S",
    ),
    (
        "rescue/failures",
        "5 times the longest so far, and at least {}",
        "rdzv.node.agent.diagnosis.hang_limits:RESCUE_MIN_S",
    ),
    ("rescue/failures", "Work in the first {}", "rdzv.node.agent.diagnosis.pause_watch:SETTLE_S"),
    ("rescue/failures", "of the process groups, and at least {}", "rdzv.node.agent.diagnosis.pause_watch:LONG_MIN_S"),
    ("rescue/failures", "a save without work | {}", "rdzv.node.agent.diagnosis.hang_limits:SAVE_S"),
    ("concepts/failure-detection", "Any other job. | {}", "rendezvousd.core.failures.silence_wait:WAIT_MAX_S"),
    ("reference/limits", "slow `--event-log` | {}", "rendezvousd.app.event_log:WAITING_MAX"),
    ("reference/limits", "report once a second | {}", "rendezvousd.core.membership.lease_math:HEARTBEATS_PER_S"),
    ("reference/limits", "keys of its store | {}", "rendezvousd.rpc.waiters:WAITERS_MAX"),
    ("reference/limits", "--follow` does | {}", "rendezvousd.rpc.events:READERS_MAX"),
    ("rescue/limits", "are followed for {} levels", "rdzv.state.policy:DEPTH"),
    ("rescue/limits", "the training changes | {}", "rdzv.state.policy:LONG"),
    ("rescue/limits", "DDP are compared every {}", "rdzv.rescue.worker.guards.replicas:COMPARED_STEPS"),
    ("rescue/rehearsal", "It reads {} entries", "rdzv.rehearsal.census:DATA_ITEMS_MAX"),
    ("rescue/limits", "exceed it by {} in all", "rdzv.rescue.worker.budget.costly_values:GRACE_S"),
    ("rescue/limits", "random state is restored | {}", "rdzv.rescue.worker.data.processes:PROCESSES_MAX"),
    ("rescue/costs", "By default it is at least {}", "rdzv.rescue.worker.stores.slots.pace:REST_S"),
    ("rescue/limits", "with NaN | {} steps", "rdzv.rescue.worker.guards.divergence:STEPS_MAX"),
    ("rescue/limits", "1,000 steps or {}", "rdzv.rescue.worker.guards.divergence:SECONDS_MAX"),
    ("rescue/limits", "the start of an epoch | {}", "rdzv.rescue.worker.budget.spent:EPOCH_S"),
    ("rescue/limits", "before the second step | {}", "rdzv.rescue.worker.budget.spent:START_S"),
    ("reference/limits", "the others wait for it for up to {}", "rdzv.inprocess.meeting:LONG_S"),
    ("internals/design", "`r` = {} is", "rendezvousd.core.membership.lease_math:CLOCK_RATE"),
    ("reference/rdzvrun", "for this time | {} with etcd", "rdzv.node.hosting.meeting:ETCD_TTL_S"),
    ("reference/rdzvrun", "with etcd, {} with a folder", "rendezvousd.common.folder_tree:TTL_S"),
]


def number(digits, unit):
    return float(digits.replace(",", "")) * UNITS[unit]


def is_default(name, value):
    """Return whether this value of an option of either program changes nothing."""
    option = f"--{name}={value:.10g}"
    backend = BACKENDS.get(name, [])
    if name in DAEMON and load([*backend, option], {}) == load(backend, {}):
        return True
    return name.replace("-", "_") in ARGUMENTS and launcher(option) == launcher()


def launcher(*options):
    # --drain-grace also turns SIGTERM into a drain
    return replace(parse([*LINE, *options, __file__], {}), warnings=(), drain_signals=())


@pytest.mark.parametrize("page", PAGES)
def test_a_value_after_an_option_is_its_default(page):
    named = re.findall(rf"`--([a-z-]+)`\s\((?:default )?{VALUE}\)", (ROOT / page).read_text())
    assert [it for it in named if not is_default(it[0], number(*it[1:]))] == []


def test_another_value_is_noticed():
    assert is_default("leader-ttl", 2)
    assert not is_default("leader-ttl", 3)
    assert not is_default("shutdown-timeout", 31)


@pytest.mark.parametrize("name", [name for name in ARGUMENTS if name not in ("nnodes", "master_addr", "master_port")])
def test_the_help_of_the_launcher_has_its_defaults(name):
    argument = ARGUMENTS[name]
    shown = [it for it in re.findall(r"\(([\w.,]+)\)", argument.help) if it not in ("never", "all", "detected")]
    needed = ["--rehearse"] * (argument.name in ("rehearse-after", "rescue-budget"))
    assert [it for it in shown if launcher(*needed, f"--{argument.name}={it}") != launcher(*needed)] == []


def test_the_settings_of_a_job():
    page = (ROOT / "docs/reference/rdzvrun.md").read_text()
    names = {"heartbeat": "heartbeat", "short_round": "short-round"}
    pairs = [
        pair
        for keys, values in re.findall(r"^\| (`[^|*]*) \|[^|]*\| ([\d, ]+) \|$", page, re.MULTILINE)
        for pair in zip(re.findall(r"`(\w+)`", keys), map(float, values.split(", ")), strict=False)
    ]
    assert len(pairs) > 7
    assert launcher("--rdzv-conf=same_command=1") == launcher()
    timing = Config().timing
    assert dict(pairs)["lease"] == timing.heartbeat_s * timing.lease_intervals
    assert [
        it for it, value in pairs if it != "lease" and not is_default(names.get(it, it.replace("_", "-")), value)
    ] == []


@pytest.mark.parametrize(("page", "words", "constant"), CONSTANTS)
def test_a_number_in_a_sentence_is_that_of_the_code(page, words, constant, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "client/rdzv/bare")  # its programs import each other by name
    text = " ".join((ROOT / "docs" / f"{page}.md").read_text().split())
    found = re.search(VALUE.join(map(re.escape, words.split("{}"))), text)
    module, _, attributes = constant.partition(":")
    assert found is not None
    assert number(*found.groups()) == reduce(getattr, attributes.split("."), importlib.import_module(module))
