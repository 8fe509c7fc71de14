"""Starts sharded loops with --rescue, and reads where they resumed."""

from importlib.util import find_spec
from itertools import pairwise

import pytest

from tests.support.e2e.checks import assert_checked

SCRIPT = "tests.support.e2e.workers.sharded_user"
SLOW = pytest.mark.slow
WARM = ("--start-method=zygote", "--preload=torch._dynamo,torch.distributed.fsdp")
DEEPSPEED = pytest.mark.skipif(not find_spec("deepspeed"), reason="needs deepspeed: .ci/run packages")


def run_loop(jobs, name, size, *words, options=("--rescue",), script="sharded_loop"):
    worker = ("-m", f"tests.support.e2e.workers.{script}", str(jobs.directory / name), *words)
    more = {"restarts": 9, "env": {"OMP_NUM_THREADS": "1"}, "run_id": name}
    node = jobs.launch(name, "1", nproc=size, options=(*WARM, *options), worker=worker, **more)
    assert node.ends() == 0
    if any(word.startswith("update-") for word in words):
        assert_checked(node.text())
    return [(jobs.directory / name / it).read_text().split() for it in ("result", "steps")]


def launch(jobs, names, *words, sharding="fsdp2", nnodes="2", options=(), **more):
    worker = ("-m", SCRIPT, sharding, str(jobs.directory / "out"), *words)
    options = ("--rescue", "--start-method=zygote", "--preload=transformers.trainer", *options)
    more = {"restarts": 5, "env": {"OMP_NUM_THREADS": "1"}} | more
    return [jobs.launch(it, nnodes, options=options, worker=worker, **more) for it in names]


def starts(jobs):
    """Return the finished steps and the digest before each step, for each round."""
    path, rounds = jobs.directory / "steps", []
    for _, step, digest in map(str.split, path.read_text().splitlines() if path.exists() else ()):
        if not rounds or int(step) <= max(rounds[-1]):
            rounds.append({})
        rounds[-1][int(step)] = digest
    return rounds


def reach(jobs, step):
    jobs.until(lambda: any(step in it for it in starts(jobs)), f"step {step}")


def assert_continued(jobs, nodes, *, repeated):
    """The state after the replayed step is the one that the round before had there."""
    assert [it.ends() for it in nodes] == [0] * len(nodes)
    ((last, now),) = pairwise(starts(jobs))
    assert 1 <= max(last) - min(now) <= repeated
    assert now[min(now) + 1] == last[min(now) + 1]
    assert not list(jobs.directory.rglob("*.rescue"))


def text_of(nodes):
    return "".join(it.text() for it in nodes)
