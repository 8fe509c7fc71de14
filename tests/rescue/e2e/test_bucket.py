"""A job whose hosts are all replaced continues from a bucket."""

import os
import re
import signal
import subprocess

import pytest
import yaml

from tests.chaos import sandbox
from tests.support import needs
from tests.support.e2e import seaweed
from tests.support.e2e.checks import assert_checked
from tests.support.e2e.harness import RDZVRUN
from tests.support.e2e.lost_hosts import TOKEN, cluster_of
from tests.support.e2e.seaweed import SECRET, URL
from tests.support.e2e.sharded_jobs import SLOW
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.system(sandbox.missing() or seaweed.missing() or needs.program("bindfs")),
    pytest.mark.xdist_group("seaweed"),  # it has sockets at fixed paths
]

IN_BUCKET = f"--rescue-dir={URL}"
UPLOAD = """
from rdzv.rescue.storage.places.transfers import Window
with Window().share(1500 << 20) as parts:
    storage.put("large", (bytes([number % 256]) * (1 << 20) for number in range(1500)), parts)
assert storage.get("large", range((600 << 20) - 1, (600 << 20) + 1)) == bytes([87, 88])
storage.put("small/mark", b"")
storage.put("small/manifest", b"text")
assert storage.get("small/manifest", range(1 << 24)) == b"text"
storage.delete(["small/manifest", "small/missing"])
assert storage.names("small") == ["small/mark"]
print(open("/proc/self/status").read().split("VmHWM:")[1].split()[0])
"""


@pytest.fixture
def cluster(jobs, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with cluster_of(jobs) as found:
        yield found
        assert SECRET not in found.text()


@pytest.fixture
def store(cluster):
    with seaweed.seaweed(cluster.jobs, cluster.hosts["head"]) as found:
        yield found


def test_all_hosts_die_and_the_next_job_of_the_lineage_continues(cluster, store):
    env = store.env | {"RENDEZVOUSD_LINEAGE": "task-1"}
    cluster.start("ab", IN_BUCKET, "--rescue-write-interval=0.5", env=env)
    step = cluster.delivers("storage")
    cluster.kill("a", "b")
    cluster.start("cd", IN_BUCKET, env=env, run_id="second")
    assert cluster.trains(2) >= step
    cluster.finish()
    left = store.python("print(*storage.names(''))").split()
    [mark] = {re.sub(r"\.\d{19}\.", ".TIME.", name) for name in left}  # both nodes may write it at once
    assert re.fullmatch(r"trainings/none\.\w+\.\w+\.none\.TIME\.\w+", mark), "this run id has succeeded"


@SLOW
def test_a_named_step_outlives_a_requeued_job_with_new_settings_and_is_exported(cluster, store):
    def rdzvctl(*words):
        return store.python(f"from rdzv import ctl; assert not ctl.run({['rescues', *words]}, {{}})")

    often = "--rescue-write-interval=0.5"
    cluster.start("a", IN_BUCKET, often, nnodes="1", env=store.env)
    cluster.delivers("storage")
    cluster.kill("a")
    path = rdzvctl("list", URL, "-o", "name")
    options = (f"--rescue-from={path}", "--rescue-settings=new", often)
    env = store.env | {"RENDEZVOUSD_LINEAGE": "task-2", "RATE": "5e-4"}
    cluster.start("b", *options, nnodes="1", env=env, run_id="second")
    step = cluster.delivers("storage")
    cluster.nodes["b"].send(signal.SIGTERM)
    cluster.nodes.pop("b").ends()
    cluster.start("c", *options, nnodes="1", env=env, run_id="third")
    assert cluster.trains(3) >= step
    cluster.finish(new_settings_in=2)
    assert rdzvctl("list", URL, "-o", "name") == path
    assert rdzvctl("export", path, str(cluster.jobs.directory / "weights")).startswith("Step ")


@SLOW
def test_the_task_for_skypilot_continues_on_new_hosts(cluster, store):
    run = yaml.safe_load((ROOT / "deploy/skypilot.yaml").read_text())["run"].strip()
    run = run.replace("rdzvrun", "rdzvrun --log-level=debug")

    def start(names, words):
        env = store.env | TOKEN | {"BUCKET": "rescues", "SKYPILOT_TASK_ID": "task-1", "SKYPILOT_NUM_NODES": "2"}
        env |= {"SKYPILOT_NUM_GPUS_PER_NODE": "1", "PATH": f"{RDZVRUN.parent}:{os.environ['PATH']}"}
        env |= {"PET_RESCUE_WRITE_INTERVAL": "1", "OMP_NUM_THREADS": "1"}
        env["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = store.endpoint  # it has no notices
        env["SKYPILOT_NODE_IPS"] = "\n".join(cluster.hosts[name].address for name in names)
        for rank, name in enumerate(names):
            command = *cluster.with_new_disk(cluster.hosts[name]), "bash", "-c", f"ln -s {ROOT}/examples\n{run} {words}"
            cluster.nodes[name] = cluster.jobs.start(name, *command, env=env | {"SKYPILOT_NODE_RANK": str(rank)})

    stop = cluster.jobs.directory / "stop"
    words = f"--step-delay=0.1 --stop-file={stop}"
    start("ab", words)
    cluster.jobs.until(lambda: cluster.arrived("storage") > 30, "a step of the second epoch is uploaded")
    cluster.kill("a", "b")
    stop.touch()
    start("cd", words)
    assert [node.ends() for node in cluster.nodes.values()] == [0, 0]
    assert "in the bucket" in cluster.nodes["c"].text()
    assert cluster.text().count("epoch 1/20") == 1


@SLOW
def test_all_hosts_get_notice_and_a_smaller_job_continues_from_the_printed_url(cluster, store):
    cluster.start("ab", IN_BUCKET, env=store.env)
    cluster.trains(1, steps=6)
    nodes = [cluster.nodes.pop(name) for name in "ab"]
    for node in nodes:
        node.send(signal.SIGTERM)
    for node in nodes:
        node.ends()
    for node in nodes:
        written = re.findall(r"has (?:rescued|written its part of) step (\d+).*, to s3://", node.text())
        assert node.text().count("--rescue-from=") == written.count(str(cluster.rounds()[0][-1].steps)) == 1
    assert any(node.printed("this node has rescued step") for node in nodes)
    option = nodes[0].printed(r"--rescue-from=s3\S+")[0]
    cluster.start("d", f"{option}0", nnodes="1", env=store.env, run_id="mistyped")
    assert cluster.nodes.pop("d").ends() == 2
    cluster.start("e", option, nnodes="1", env=store.env | {"AWS_SECRET_ACCESS_KEY": "expired"}, run_id="refused")
    assert cluster.nodes.pop("e").ends() == 91
    cluster.start("c", option, nnodes="1", env=store.env, run_id="second")
    assert cluster.trains(2) == cluster.rounds()[0][-1].steps
    cluster.finish()


@SLOW
@pytest.mark.parametrize("trouble", ["refuses", "is away", "hangs"])
def test_a_store_in_trouble_gets_one_line_and_stops_no_step(cluster, store, trouble):
    if trouble != "refuses":
        store.server.send(signal.SIGKILL if trouble == "is away" else signal.SIGSTOP)
    cluster.start("a", IN_BUCKET, nnodes="1", env=store.env | {"AWS_SECRET_ACCESS_KEY": f"{SECRET}-of-old"})
    line = f"rdzv: cannot write the shards to {URL}"
    cluster.jobs.until(lambda: line in cluster.text(), "the line")
    cluster.trains(1, steps=cluster.rounds()[0][-1].steps + 5)
    cluster.finish()
    assert cluster.text().count(line) == 1


@SLOW
def test_an_upload_needs_at_most_1_gb(store):
    assert int(store.python(UPLOAD)) * 1024 < 1e9


@SLOW
def test_a_mount_without_rename_serves_as_a_bucket(cluster, tmp_path):
    for name in ("objects", "mount"):
        (tmp_path / name).mkdir()
    subprocess.run(["bindfs", "--rename-deny", "objects", "mount"], cwd=tmp_path, check=True)
    try:
        options = f"--rescue-dir={tmp_path}/mount/rescues", "--rescue-write-interval=0.5"
        cluster.start("a", *options, nnodes="1")
        step = cluster.delivers("storage")
        cluster.kill("a")
        cluster.start("bc", *options, "--rescue-from=latest", run_id="second")
        assert cluster.trains(2) >= step
        cluster.finish()
        assert not list((tmp_path / "objects").rglob("*.shard"))
    finally:
        subprocess.run(["umount", "--lazy", tmp_path / "mount"], check=True)


@SLOW
def test_lightning_may_have_a_url_as_its_folder_if_the_rescue_has_its_own(jobs, tmp_path):
    (work := tmp_path / "work").mkdir()
    options = "--standalone", "--nproc-per-node=2", "--max-restarts=1", "--rescue", f"--rescue-dir={tmp_path}/rescues"
    warm = "--start-method=zygote", "--preload=pytorch_lightning"
    node = jobs.run("a", *options, *warm, "-m", "tests.support.e2e.workers.lightning_at_url", str(work))
    assert node.ends() == 0
    assert re.search("resuming from the snapshot of step [56] ", node.text())
    assert_checked(node.text())
    assert not list(work.iterdir())
