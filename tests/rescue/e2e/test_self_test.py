"""rdzvrun --self-test, on gloo."""

import re
import signal
import subprocess

import pytest

from tests.chaos import sandbox
from tests.cuda.host import NO_COMPILER, Host
from tests.support.e2e.harness import ALL_AT_FIRST
from tests.support.e2e.named_hosts import named_hosts
from tests.support.e2e.self_test import results

OPTIONS = ("--self-test", "--start-method=zygote")


def test_two_nodes_pass(jobs):
    jobs.daemon()
    nodes = [jobs.launch(name, "2", options=[*OPTIONS, f"--node-rank={at}"], worker=()) for at, name in enumerate("ab")]
    assert [node.ends() for node in nodes] == [0, 0]
    for node in nodes:
        found = results(node)
        assert found.pop("all-reduce").startswith("ok gloo, 2 ranks")
        assert found.pop("shards").startswith("ok 32 MiB copied in")
        assert re.fullmatch(r"ok [\d.]+ [MG]B/s", found.pop("node-pairs"))
        assert found == {
            "network": "skipped it needs NCCL",
            "in-node": "skipped it needs two workers on a node",
            "health": "ok 2 nodes with nothing to check",
            "ports": "ok 2 connections",
            "rescue": "ok rank 1 on b was killed; no finished step was lost",
            "restart": "ok rank 1 on b was killed; all workers were started again, as forks",
            "in-process": "ok rank 1 on b was killed; all others kept their processes",
        }
        assert re.search(r"^rendezvousd \S+, Linux .*, torch .*\nself-test passed$", node.text(), re.MULTILINE)


@pytest.mark.slow
def test_one_worker_skips_what_needs_two(jobs):
    node = jobs.run("a", *OPTIONS)
    assert node.ends() == 0
    skipped = [step for step, text in results(node).items() if text.startswith("skipped")]
    assert skipped == ["ports", "network", "in-node", "node-pairs", "rescue", "in-process"]


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_the_rescue_needs_a_shared_folder_and_leaves_nothing_there(jobs, tmp_path, is_shared):
    jobs.daemon()
    nodes, folders = [], [tmp_path / "first", tmp_path / ("first" if is_shared else "second")]
    for at, (name, folder) in enumerate(zip("ab", folders, strict=True)):
        folder.mkdir(exist_ok=True)
        options = [*OPTIONS, f"--node-rank={at}"]
        nodes.append(jobs.launch(name, "2", options=options, worker=(), before=("env", "-C", str(folder))))
    for node in nodes:
        assert node.ends() == 0
        found = results(node)["rescue"]
        assert found.startswith("ok" if is_shared else f"skipped {folders[0]} of a is not shared with b")
    assert [list(folder.iterdir()) for folder in folders] == [[], []]


@pytest.mark.slow
@pytest.mark.skipif(bool(NO_COMPILER), reason=NO_COMPILER)
def test_all_nodes_name_the_unfit_one(jobs):
    jobs.daemon()
    host = Host(jobs.directory)
    host.set(0, remap_failed=1)
    a = jobs.launch("a", "2", options=OPTIONS, worker=())
    b = jobs.launch("b", "2", options=OPTIONS, worker=(), env=host.env)
    for node in (a, b):
        assert node.ends() == 1
        assert re.search(r"^self-test failed: b: GPU 0 .* has failed to remap", node.text(), re.MULTILINE)


@pytest.mark.slow
def test_a_missing_node_fails_it(jobs):
    jobs.daemon()
    node = jobs.launch("a", "2", options=OPTIONS, worker=(), conf={"join_timeout": "2"})
    assert node.ends() == 1
    assert "self-test failed: 1 of 2 nodes for 2 s" in node.text()


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
@pytest.mark.parametrize(
    ("cut_off", "nnodes", "text"),
    [
        (1, "3", "n1 cannot reach n2 at .*; n2 cannot reach n1 at"),
        (0, "2:3", "node n2 cannot reach the bootstrap store of n0"),
    ],
)
def test_a_pair_without_a_link_is_named(jobs, tmp_path, cut_off, nnodes, text):
    with named_hosts(tmp_path, ("n0", "n1", "n2")) as hosts:
        chain = f"type filter hook input priority 0; ip saddr {hosts[2].address} tcp dport != 29400 drop;"
        subprocess.run([*hosts[cut_off].inside, "nft", f"table inet cut {{ chain in {{ {chain} }}; }}"], check=True)
        nodes = [
            jobs.launch(
                it.name,
                nnodes,
                endpoint="n0",
                conf=ALL_AT_FIRST,
                options=(*OPTIONS, f"--node-rank={at}"),
                worker=(),
                before=it.inside,
            )
            for at, it in enumerate(hosts)
        ]
        for node in nodes:
            assert node.ends() == 1
            assert re.match(f"FAILED {text}", results(node)["ports"])


@pytest.mark.slow
def test_a_node_that_falls_silent_is_named_although_the_others_can_go_on(jobs):
    jobs.daemon()
    nodes = [jobs.launch(it, "2:3", options=OPTIONS, worker=(), conf={"lease": "3", **ALL_AT_FIRST}) for it in "abc"]
    nodes[2].prints("round 1")
    nodes[2].send(signal.SIGSTOP)
    for node in nodes[:2]:
        assert node.ends() == 1
        assert re.search(r"^self-test failed: node c ", node.text(), re.MULTILINE)
    nodes[2].send(signal.SIGKILL)


@pytest.mark.slow
def test_a_test_with_fewer_nodes_than_the_maximum_names_those_that_it_had(jobs):
    jobs.daemon()
    node = jobs.launch("a", "1:4", options=OPTIONS, worker=(), conf={"last_call_timeout": "0.1"})
    assert node.ends() == 0
    assert "self-test passed on only 1 of up to 4 nodes: a" in node.text()


@pytest.mark.slow
def test_a_node_may_join_after_the_first_round(jobs, tmp_path):
    jobs.daemon()
    given = {"worker": (), "conf": {"last_call_timeout": "0.1"}, "before": ("env", "-C", str(tmp_path))}
    first = jobs.launch("a", "1:2", options=[*OPTIONS, "--nproc-per-node=2"], **given)
    first.prints("round 1")
    second = jobs.launch("b", "1:2", options=[*OPTIONS, "--nproc-per-node=2"], **given)
    assert [first.ends(), second.ends()] == [0, 0]
    assert results(first)["rescue"].endswith("no finished step was lost")


@pytest.mark.slow
def test_a_test_that_does_not_pass_leaves_no_folder(jobs, tmp_path):
    jobs.daemon()
    (folder := tmp_path / "run").mkdir()
    node = jobs.launch("a", "1", options=[*OPTIONS, "--nproc-per-node=2"], worker=(), before=("env", "-C", str(folder)))
    node.prints("round 2")
    node.send(signal.SIGTERM)
    assert node.ends() != 0
    assert list(folder.iterdir()) == []
