"""Jobs that go bad without dying are named, and healed."""

import json
import re
import subprocess
import urllib.request

import pytest

from tests.support.e2e import rescue_plans, shard_plans
from tests.support.e2e.common import WARM
from tests.support.e2e.harness import RDZVRUN, WORKERS
from tests.support.e2e.sharded_jobs import DEEPSPEED
from tests.support.ports import free_port
from tests.support.slow import slow

SLOW = pytest.mark.slow


def launch(jobs, name, words, nnodes="1", nproc=2, options=()):
    worker, env = (str(WORKERS / "gone_bad.py"), str(jobs.directory / "run"), *words.split()), {"OMP_NUM_THREADS": "1"}
    return jobs.launch(name, nnodes, nproc=nproc, options=("--rescue", *WARM, *options), worker=worker, env=env)


def weights(jobs):
    return {it.read_text() for it in jobs.directory.glob("run/weights-*")}


def steps(jobs):
    return [int(it) for it in (jobs.directory / "run" / "steps").read_text().split()]


def script(jobs, text):
    (path := jobs.directory / "train.py").write_text(text)
    return (str(path),)


@pytest.fixture(autouse=True)
def expect_alert(jobs):
    """Start a daemon. Return a function that finds an alert in rdzvctl, the page's data and the metric."""
    endpoint = jobs.daemon(f"--http=127.0.0.1:{(port := free_port())}").endpoint

    def get(path):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}") as reply:
            return reply.read().decode()

    def alerts():
        return {kind: text for kind, text, _time in json.loads(get("api/job?id=job"))["job"]["alerts"]}

    def expect(kind, pattern):
        jobs.until(lambda: re.search(pattern, alerts().get(kind, "")), kind)
        for command in "why", "events":
            line = [RDZVRUN.with_name("rdzvctl"), f"--endpoint={endpoint}", command, "job"]
            shown = subprocess.run(line, text=True, capture_output=True, check=False).stdout
            assert re.search(pattern, " ".join(shown.split()), re.IGNORECASE), shown
        assert float(get("metrics").partition(f'alerts_total{{kind="{kind}"}}')[2].split()[0]) >= 1

    return expect


def test_a_worker_that_does_not_exit_is_named_everywhere(jobs, expect_alert):
    worker = script(
        jobs, "import os, time\ndef upload():\n  time.sleep(99)\nif os.environ['HARNESS_NODE'] == 'b': upload()"
    )
    nodes = [jobs.launch(it, "2", options=("--warn-after=1",), worker=worker) for it in "ab"]
    for node in nodes:
        node.prints(r"after their peers have ended: rank \d on b at upload \(train.py:3\)")
    expect_alert("no-exit", r"upload \(train.py:3\)")


@SLOW
def test_a_worker_that_does_not_exit_is_ended_under_a_limit(jobs):
    worker = script(jobs, "import os, time\ntime.sleep(999 * int(os.environ['RANK']))")
    node = jobs.launch("a", nproc=2, options=("--exit-timeout=1",), worker=worker)
    assert node.ends() != 0
    assert node.printed(r"job failed: .*train.py:2")


LOADS = """
import os, time, torch, rdzv
def decode(batch):
    if batch == [8]:
        {}
for step, _ in enumerate(torch.utils.data.DataLoader(range(20), num_workers=2, collate_fn=decode)):
    rdzv.progress(step)
"""


@SLOW
@pytest.mark.parametrize(
    ("fault", "line"),
    [
        ("time.sleep(999)", r"gets no batch from decode \(train.py:5\) in its loader process"),
        ("__import__('ctypes').string_at(0)", r"by a signal \(Segmentation fault\) at decode \(train.py:5\)"),
        ("os.kill(os.getpid(), 9)", r"the loader process \d+ of rank 0 on a was ended by a signal"),
    ],
)
def test_a_loader_process_is_named(jobs, expect_alert, fault, line):
    jobs.launch("a", options=("--hang-timeout=8", "--rescue"), worker=script(jobs, LOADS.format(fault))).prints(line)
    expect_alert("loader", line)


@SLOW
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "kind",
    ["trainer", "lightning", "batches", "loop", "fsdp2", pytest.param("zero0", marks=DEEPSPEED)],
)
def test_a_nan_that_does_not_return_changes_no_bit(jobs, kind):
    faults = [{"kind": "nan", "call": 0, "step": at, "place": "begin", "rank": at % 2} for at in (7, 10)]
    fixed = {"faults": faults, "precision": "fp32", "early": False, "calls": 1, "compile": False, "lora": False}
    plan = (rescue_plans if kind in rescue_plans.KINDS else shard_plans).plan_of(3, kind, (1, 2), **fixed)
    assert rescue_plans.differences(jobs, [plan | {"repeats": {"nan": 2}}], "--max-restarts=0") == []
    assert jobs.launchers[-1].printed("step 7 is finite in attempt 2, so the fault from rank 1")


@pytest.mark.parametrize("words", ["loop", slow("loop fsdp"), slow("loop fsdp1"), slow("trainer")])
def test_a_nan_that_returns_ends_the_job_and_keeps_its_state(jobs, expect_alert, words):
    node = launch(jobs, "a", f"{words} nan=7 always")
    assert node.ends() == 94
    assert node.printed(r"job failed: step 7 .* not finite from rank 1 on a, in attempt 2 too; rank 1 had .*\d")
    expect_alert("gradients", "in attempt 2 too")
    assert node.printed("job failed: .*--bad-numbers=warn")
    assert node.printed("step 6")
    assert [*jobs.directory.rglob("*.pt"), *jobs.directory.rglob("*.shards")]
    assert words != "trainer" or (jobs.directory / "run" / "out" / "checkpoint-4").exists()


@SLOW
@pytest.mark.parametrize(
    ("words", "spoiled", "verdict"),
    [
        ("loop nan=7,20", 0, "may be bad: it alone has broken 2 rounds"),  # among two nodes, that may be chance
        ("loop fsdp nan=7,7", 64, "is bad: it has computed bad numbers again"),
    ],
)
def test_a_node_that_computes_a_nan_again_gives_its_seat_to_a_spare(jobs, expect_alert, words, spoiled, verdict):
    """A script gets the NaN of a second try. This one goes on with it, so its steps 7 to 70 are `spoiled`."""
    a, _ = (launch(jobs, it, f"{words} steps=70 slow=none", "2", 1) for it in "ab")
    a.prints("round 1")
    spare = launch(jobs, "c", f"{words} steps=70 slow=none", "2", 1)
    assert a.ends() == 0
    assert a.printed(verdict)
    expect_alert("bad-node", "bad numbers again")
    expect_alert("healed", "has left no trace")
    assert spare.printed(r"round [34]: ")
    assert 70 <= len(steps(jobs)) - spoiled <= 72
    assert [it.split()[1] for it in weights(jobs)] == ["True"]


@SLOW
@pytest.mark.parametrize(("words", "options"), [("plain", ()), ("loop fsdp", ("--bad-numbers=warn",))])
def test_a_success_names_weights_that_are_not_finite(jobs, expect_alert, words, options):
    node = launch(jobs, "a", f"{words} nan=7", options=options)
    assert node.ends() == 0
    assert node.printed("job succeeded, but a training has ended with weights that are not finite")
    expect_alert("weights", "not finite")


@SLOW
@pytest.mark.parametrize("words", ["loop", "trainer", "point", "loop hsdp=2", "point hsdp=1"])
def test_an_odd_replica_gets_the_weights_of_the_majority(jobs, expect_alert, words):
    node = launch(jobs, "a", f"{words} flip=11 steps=60 slow=none", nproc=6 if "hsdp=2" in words else 3)
    assert node.ends() == 0
    assert node.printed("the weights of rank 0 on a differ from those of the other replicas")
    expect_alert("replica", "rank 0 on a differ")
    assert len(steps(jobs)) <= 61
    assert [it.split()[1] for it in weights(jobs)] == ["True"]


@SLOW
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("loop slow=device", "its CPU takes"),
        ("loop fsdp slow=device", "its CPU takes"),
        ("trainer slow=data", "it waits for data"),
        ("loop fsdp slow=work", "it computes"),
    ],
)
def test_a_slow_rank_is_named_and_only_a_slow_node_is_swapped(jobs, expect_alert, words, why):
    a, _ = (launch(jobs, it, f"{words} steps=190", "2", 1) for it in "ab")
    a.prints("round 1")
    spare = launch(jobs, "c", f"{words} steps=190", "2", 1)
    jobs.until((jobs.directory / "run" / "steps").exists, "the first step")
    a.prints(f"on b is slow: {why}")
    if "device" not in words:  # a swap ends the alert
        expect_alert("slow-rank", why)
    assert a.ends() == 0
    assert bool(spare.printed("round 2: ")) == ("device" in words)
    assert len(steps(jobs)) <= 191


@SLOW
@pytest.mark.timeout(600)
@pytest.mark.parametrize("words", ["loop", "loop hsdp=1"])
def test_a_healthy_training_raises_no_alert(jobs, words):
    node = launch(jobs, "a", f"{words} healthy steps=520", nproc=3)
    jobs.until((jobs.directory / "run" / "steps").exists, "the first step")
    assert node.ends() == 0
    assert [it for it in node.lines() if "warning" in it and not re.search("--max-restarts|wait for import", it)] == []
    assert [it.split()[1] for it in weights(jobs)] == ["True"]
