"""A job resumes from the rescues and checkpoints that a release has written, and ends as the release does."""

import json
import re
import shutil

import pytest

from rdzv.node.launcher.events import hosts_file
from rdzv.rescue.saved import listing
from rdzv.rescue.storage.places.folder import Folder
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from tests.releases import (
    HERE,
    RELEASES,
    REQUEUED,
    SINCE_0_9,
    TRAININGS,
    arithmetic,
    chains,
    results,
    unpack_training,
    variables_of,
)
from tests.support import needs
from tests.support.e2e.harness import RDZVRUN
from tests.support.exclusive import exclusive
from tests.support.slow import slow

WITH_TRAININGS = [version for version in RELEASES if (HERE / version / "trainings").exists()]
WITH_CHAINS = [version for version in RELEASES if (HERE / version / "bucket.tar.xz").exists()]
FIRST_AND_LAST_CHAINS = [WITH_CHAINS[0], *map(slow, WITH_CHAINS[1:-1]), WITH_CHAINS[-1]]
WITH_GAPS = [version for version in RELEASES if (HERE / version / "trainings/loop_gap.json").exists()]
WITH_CAUSES = RELEASES[RELEASES.index("0.13") :]
# The files have step 6 of 12. A trainer repeats the step of its rescue.
FIRST_STEPS = {"dictionary": 7, "state": 7, "saved": 7, "accelerator": 7, "trainer": 6, "ended": 12, "lightning": 6}


def expected(version, values):
    """Return the values bit for bit, unless this CPU or this torch rounds differently from that of the recording."""
    recorded = HERE / version / "arithmetic.json"
    if recorded.exists() and json.loads(recorded.read_text()) == arithmetic():
        return values
    return {name: pytest.approx(it, abs=1e-5) for name, it in values.items()}


@pytest.mark.parametrize("version", [*map(slow, WITH_TRAININGS[:-1]), WITH_TRAININGS[-1]])
@pytest.mark.parametrize("kinds", [",".join(it for it in FIRST_STEPS if it != "ended"), slow("ended")])
def test_a_job_resumes_from_the_files_of_a_release(jobs, version, kinds):
    """The kinds share one job, so that the imports happen once. "ended" must be the first training of its model."""
    kinds = kinds.split(",")
    for kind in kinds:
        unpack_training(version, kind, jobs.directory)
    options = ("--standalone", "--nproc-per-node=2", "--rescue")
    assert jobs.run("a", *options, str(TRAININGS), "resume", str(jobs.directory), *kinds).ends() == 0
    for kind in kinds:
        released = json.loads((HERE / version / "trainings" / f"{kind}.json").read_text())
        for now, then in zip(results(kind, jobs.directory), released, strict=True):
            assert now["steps"] == then["steps"] == list(range(FIRST_STEPS[kind], 13)), kind
            assert now["values"] == expected(version, then["values"]), kind


@pytest.mark.xdist_group("requeued")  # the rescue points of all releases have one path
@pytest.mark.parametrize("version", [*map(slow, WITH_TRAININGS[1:-1]), WITH_TRAININGS[-1]])
@pytest.mark.parametrize("kind", [it if it == "loop_tail" else slow(it) for it in REQUEUED])
def test_a_requeued_job_resumes_from_the_files_of_a_release(jobs, version, kind):
    """The recorded result is also that of a run without a fault."""
    unpack_training(version, kind, jobs.directory)
    with exclusive("release-point"):
        console = requeue_as_released(jobs, version, kind)
    for now in results(kind, jobs.directory):
        # Since 0.6, a rescue also carries the script's list of its steps.
        assert now["steps"][0] >= 5 or re.search(r"resuming from the \w+ of step [4-9]", console)


@pytest.mark.parametrize("version", [*map(slow, WITH_GAPS[:-1]), WITH_GAPS[-1]])
@pytest.mark.parametrize("kind", [kind if kind == "loop_stream" else slow(kind) for kind in SINCE_0_9])
def test_a_requeued_job_resumes_a_snapshot_of_a_release_with_side_files_or_unsaved_steps(jobs, version, kind):
    unpack_training(version, kind, jobs.directory)
    assert list(jobs.directory.glob(f"{kind}/run/.rdzv-runs/*.json"))
    if kind == "loop_stream" and version == "0.9":
        assert list(jobs.directory.rglob("*.side/draws-1-e1-"))
    step = {"loop_stream": 6, "loop_gap": 24, "trainer_gap": 25}[kind]
    assert f"resuming from the snapshot of step {step} " in requeue_as_released(jobs, version, kind)


def test_folds_of_release_0_10_resume_without_a_check_of_their_files(jobs):
    unpack_training("0.10", "folds_apart", jobs.directory)
    assert "the script's files are not checked" in requeue_as_released(jobs, "0.10", "folds_apart")


@pytest.mark.slow
def test_those_that_have_shared_a_path_step_aside(jobs):
    unpack_training("0.10", "folds_shared", jobs.directory)
    run = jobs.directory / "folds_shared" / "run"
    command = (str(RDZVRUN), "--standalone", "--nproc-per-node=2", "--rescue", "--no-retry-exit-codes=3", "train.py")
    node = jobs.start("a", *command, env=variables_of("folds_shared", "resume"), directory=run)
    assert node.ends() == DO_NOT_RUN_AGAIN
    assert node.printed("job failed: .* exited with code 3"), "the script refuses each second round"
    assert node.printed("--rescue steps aside: the script has changed .*best.pt")
    assert not list(jobs.directory.glob("folds_shared-*.json"))
    assert "resuming from" not in requeue_as_released(jobs, "0.10", "folds_shared")


@pytest.mark.parametrize("version", WITH_CAUSES)
def test_a_training_from_which_a_release_has_stepped_aside_keeps_its_cause(tmp_path, version):
    unpack_training(version, "folds_shared", tmp_path)
    (path,) = tmp_path.rglob("*.cause")
    folder = Folder(path.with_suffix(""))
    assert folder.read(".cause") == json.loads(path.read_text())
    assert folder.read(".cause")["key"]
    assert folder.read()["is_aside"]


@pytest.mark.slow
@pytest.mark.parametrize("version", WITH_TRAININGS)
@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_the_rescue_of_a_release_is_listed_and_exported(jobs, version, kind):
    unpack_training(version, kind, jobs.directory)
    (training,) = listing.trainings_in(str(jobs.directory))
    export = jobs.directory / "export"
    options = ("--standalone", "--nproc-per-node=2", f"--rescue-from={training.path}", f"--rescue-export={export}")
    assert jobs.run("a", *options, str(TRAININGS), "resume", str(jobs.directory), kind).ends() == 0
    assert [path.name for path in export.iterdir()] == ["checkpoint-6" if kind == "trainer" else "step-6.ckpt"]
    assert training.describe().is_whole


def requeue_as_released(jobs, version, kind):
    """Return the console of a job that must end with the recorded steps and values."""
    command = (str(RDZVRUN), "--standalone", "--nproc-per-node=2", "--rescue", "train.py")
    env = variables_of(kind, "resume")
    node = jobs.start("a", *command, env=env, directory=jobs.directory / kind / "run")
    assert node.ends() == 0
    released = json.loads((HERE / version / "trainings" / f"{kind}.json").read_text())
    for now, then in zip(results(kind, jobs.directory), released, strict=True):
        assert now["steps"] in (then["steps"], then["steps"][1:]), "only the replayed step may be left out"
        assert now["values"] == expected(version, then["values"])
    return node.text()


def test_the_checkpoint_of_release_0_4_names_its_private_modules(tmp_path):
    """Otherwise the test above would not notice that these names are gone."""
    unpack_training("0.4", "saved", tmp_path)
    data = (tmp_path / "saved" / "ckpt.pt").read_bytes()
    assert all(it in data for it in (b"rdzv.inprocess.contents", b"_tensor", b"rdzv.inprocess.own", b"_Large"))


def run_next_job(jobs, option):
    """Return the console of a later job of the command in tests/releases/chains.py."""
    command = str(RDZVRUN), *chains.OPTIONS, option, "train.py"
    node = jobs.start("a", *command, env=variables_of(chains.KIND, "resume"), directory=chains.RUN)
    assert node.ends() == 0
    return node.text()


def assert_resumes_from_bucket(jobs, version, option):
    assert re.search(r"resuming from the snapshot of step 6 in the bucket", run_next_job(jobs, option))
    released = json.loads((HERE / version / "trainings" / f"{chains.KIND}.json").read_text())
    for now, then in zip(results(chains.KIND, chains.PLACE), released, strict=True):
        assert now["values"] == expected(version, then["values"])


@pytest.mark.xdist_group("requeued")
@pytest.mark.parametrize("version", FIRST_AND_LAST_CHAINS)
def test_a_new_host_resumes_a_named_training_in_the_bucket_of_a_release(jobs, version):
    with chains.new_host():
        chains.unpack(version, "bucket")
        [training] = [path for path in chains.OBJECTS.iterdir() if path.name != "trainings"]
        assert_resumes_from_bucket(jobs, version, f"--rescue-from={training}")


@pytest.mark.system(needs.root() or needs.program("bindfs"))
@pytest.mark.xdist_group("requeued")
@pytest.mark.parametrize("version", FIRST_AND_LAST_CHAINS)
def test_a_requeue_on_a_new_host_finds_its_training_in_the_bucket_of_a_release(jobs, version):
    with chains.new_host(), chains.mounted_bucket() as mount:
        chains.unpack(version, "bucket")
        assert_resumes_from_bucket(jobs, version, f"--rescue-dir={mount}")


@pytest.mark.xdist_group("requeued")
@pytest.mark.parametrize("version", WITH_CHAINS)
def test_a_chain_that_a_release_has_finished_does_not_train_again(jobs, version):
    with chains.new_host():
        chains.unpack(version, "finished")
        assert "has already succeeded" in run_next_job(jobs, "--rescue-from=latest")
        assert not list(chains.PLACE.glob("*.json"))


@pytest.mark.parametrize("version", WITH_CHAINS)
def test_the_bad_hosts_of_a_release_apply_for_a_day_and_outlive_a_new_one(tmp_path, version):
    path = shutil.copy(HERE / version / "bad-hosts", tmp_path)
    filed = [hosts_file.ListedHost(host, chains.FILED_AT, reason) for host, reason in chains.BAD_HOSTS.items()]
    new = hosts_file.ListedHost("gpu-9", chains.FILED_AT + 60, "new")
    assert hosts_file.read(path, new.unix_s) == (filed, [])
    hosts_file.update(path, {new.host: new.reason}, (), new.unix_s)
    assert hosts_file.read(path, new.unix_s) == ([*filed, new], [])
    assert hosts_file.read(path, chains.FILED_AT + 24 * 3600) == ([new], [])
