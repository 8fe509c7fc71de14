"""`--compile-cache` in whole jobs. Each host has its own temporary folder, and so its own caches."""

import re
import zipfile
from functools import partial

import pytest

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support import needs
from tests.support.e2e.harness import WORKERS, ask
from tests.support.slow import slow

# It stands for a compiler that trusts the files of its cache.
COMPILES = """
import os, pathlib, sys, time, rdzv
kernel = pathlib.Path(os.environ["TORCHINDUCTOR_CACHE_DIR"], "kernel.py")
print("hit" if kernel.exists() else "miss", "in round", os.environ["RENDEZVOUSD_ROUND"], flush=True)
if not kernel.exists():
    kernel.write_text("pass")
exec(kernel.read_text() + sys.argv[1])
rdzv.progress(1)
exec(sys.argv[2])
"""


def launch(jobs, name, worker, nnodes="1", *, options=(), env=None, **more):
    (disk := jobs.directory / f"disk-{name}").mkdir()
    env = {"TMPDIR": str(disk), "TORCHINDUCTOR_CACHE_DIR": "", "OMP_NUM_THREADS": "1", **(env or {})}
    options = [f"--compile-cache={jobs.directory / 'shared'}", *options]
    return jobs.launch(name, nnodes, worker=[*map(str, worker)], options=options, env=env, **{"run_id": name, **more})


def stand_in(jobs, before_step="", after_step=""):
    (jobs.directory / "compiles.py").write_text(COMPILES)
    return [jobs.directory / "compiles.py", f"\n{before_step}", after_step]


def archives(jobs):
    return sorted(jobs.directory.glob("shared/*/*/*.zip"))


def spoil_archive(jobs):
    """Replace it at once. A launcher that reads half an archive removes it, and publishes a sound one."""
    (published,) = archives(jobs)
    with zipfile.ZipFile(spoiled := jobs.directory / "spoiled.zip", "w") as archive:
        archive.writestr("kernel.py", "os.abort()")
    spoiled.chmod(0o600)
    spoiled.replace(published)


def lookups(node):
    return re.findall(r"^(?:hit|miss) in round \d", node.text(), re.MULTILINE)


def about_cache(node):
    return [line for line in node.lines() if "--compile-cache" in line]


@pytest.mark.smoke
@pytest.mark.torch(False)
def test_a_spare_takes_while_it_waits_and_a_later_job_starts_warm(jobs):
    jobs.daemon()
    worker = stand_in(jobs, after_step="time.sleep(3600)")
    first = launch(jobs, "a", worker, run_id="job", restarts=1)
    jobs.until(lambda: archives(jobs), "it has published")
    spare = launch(jobs, "b", worker, run_id="job", restarts=1)
    jobs.until(lambda: list(jobs.directory.glob("disk-b/*/kernel.py")), "the spare has the file")
    first.kill()
    jobs.until(lambda: lookups(spare), "the spare has taken over")
    later = launch(jobs, "c", stand_in(jobs))
    assert later.ends() == 0
    assert [lookups(it) for it in (first, spare, later)] == [
        ["miss in round 1"],
        ["hit in round 2"],
        ["hit in round 1"],
    ]
    assert len(archives(jobs)) == 1
    assert not list(jobs.directory.glob("disk-c/*/kernel.py"))


@pytest.mark.torch(False)
def test_files_that_fail_cost_no_restart_and_are_replaced(jobs):
    jobs.daemon()
    assert launch(jobs, "a", stand_in(jobs)).ends() == 0
    spoil_archive(jobs)
    for name, expected in (("b", ["hit in round 1", "miss in round 2"]), ("c", ["hit in round 1"])):
        node = launch(jobs, name, stand_in(jobs), restarts=0)
        assert node.ends() == 0
        assert lookups(node) == expected
        assert len(about_cache(node)) == len(expected) - 1


@pytest.mark.torch(False)
def test_only_a_failure_before_the_first_step_with_taken_files_gets_one_more_try(jobs):
    jobs.daemon()
    for name, worker, expected, published in (
        ("a", stand_in(jobs, before_step="sys.exit(3)"), ["miss in round 1"], 0),
        ("b", stand_in(jobs, after_step="sys.exit(3)"), ["miss in round 1"], 1),
        ("c", stand_in(jobs, after_step="sys.exit(3)"), ["hit in round 1"], 1),
        ("d", stand_in(jobs, before_step="sys.exit(3)"), ["hit in round 1", "miss in round 2"], 1),
    ):
        node = launch(jobs, name, worker)
        assert node.ends() != 0
        assert (lookups(node), len(archives(jobs))) == (expected, published)


@pytest.mark.torch(False)
def test_a_folder_that_cannot_be_used_costs_one_line(jobs):
    jobs.daemon()
    (jobs.directory / "shared").write_text("a file")
    node = launch(jobs, "a", stand_in(jobs))
    assert node.ends() == 0
    assert len(about_cache(node)) == 1


@pytest.mark.torch(False)
def test_a_survivor_keeps_its_cache_if_the_files_of_a_spare_fail(jobs):
    jobs.daemon()
    worker = stand_in(jobs, after_step="time.sleep(3600)")
    survivor, lost = (launch(jobs, name, worker, "2", run_id="job", restarts=1) for name in "ab")
    jobs.until(lambda: archives(jobs) and lookups(survivor) and lookups(lost), "they have published")
    spoil_archive(jobs)
    spare = launch(jobs, "c", worker, "2", run_id="job", restarts=1)
    spare.prints("spare")
    lost.kill()
    jobs.until(lambda: "miss in round 3" in lookups(spare) and "hit in round 3" in lookups(survivor), "both run")
    assert not about_cache(survivor)


@pytest.mark.torch(False)
def test_the_users_own_folder_is_used_as_it_is(jobs):
    jobs.daemon()
    node = launch(jobs, "a", stand_in(jobs), env={"TORCHINDUCTOR_CACHE_DIR": str(jobs.directory)})
    assert node.ends() == 0
    assert (jobs.directory / "kernel.py").exists()
    assert not (jobs.directory / "shared").exists()
    assert "has no effect" in about_cache(node)[0]


@pytest.mark.torch(False)
def test_an_event_command_does_not_pass_the_private_folder_on_to_a_spare(jobs):
    """sbatch exports its environment, and the spare would take the folder for the user's own."""
    jobs.daemon()
    seen = jobs.directory / "seen"
    command = f'echo "[$TORCHINDUCTOR_CACHE_DIR$TRITON_CACHE_DIR]" >>{seen}'
    worker = stand_in(jobs, after_step="sys.exit(3)")
    node = launch(jobs, "a", worker, options=[f"--on-event={command}"], env={"TRITON_CACHE_DIR": ""})
    assert node.ends() != 0
    assert set(seen.read_text().split()) == {"[]"}


def result(node):
    assert node.ends() == 0
    weights, *counts = re.search(r"weights (\w+) hits (\d+) misses (\d+) built (\d+)", node.text()).groups()
    return weights, dict(zip(("hits", "misses", "built"), map(int, counts), strict=True))


@pytest.mark.system(needs.program("c++"))
@pytest.mark.parametrize("model", ["4", slow("llama")])
def test_a_spare_compiles_no_graph_and_trains_with_a_warm_survivor(jobs, model):
    jobs.daemon()

    def node(name, run_id, *hold):
        worker = [WORKERS / "compiled_model.py", model, jobs.directory / f"{run_id}.pt", 4, *hold]
        return launch(jobs, name, worker, "2", run_id=run_id, restarts=1, options=["--start-method=zygote"])

    survivor, lost = node("a", "faulty", 2), node("b", "faulty", 2)
    jobs.until(lambda: "holds" in survivor.text() and "holds" in lost.text() and archives(jobs), "they have published")
    startups = partial(
        ask, jobs.daemons[0].endpoint, "GetStartups", pb.GetJobRequest(run_id="faulty"), pb.GetStartupsReply
    )
    jobs.until(
        lambda: [it.startup.has_compile_cache for it in startups().nodes if it.startup.compiled_us] == [True] * 2,
        "both report their compiling",
    )
    spare = node("c", "faulty", 2)
    spare.prints("spare")
    lost.kill()
    weights, counts = result(spare)
    assert counts == {"hits": 2, "misses": 0, "built": 0}
    assert result(survivor)[0] == weights
    assert not list(jobs.directory.glob("disk-c/**/*.gch"))
    later = [node(name, "later") for name in "de"]
    assert [result(it) for it in later] == [(weights, counts)] * 2


@pytest.mark.slow
def test_a_changed_model_compiles_again_with_the_result_of_a_cold_start(jobs):
    jobs.daemon()

    def run(name, width, **more):
        return result(
            launch(jobs, name, [WORKERS / "compiled_model.py", width, jobs.directory / f"{name}.pt", 2], **more)
        )

    run("a", 4)
    weights, counts = run("b", 5)
    assert (counts["hits"], counts["misses"]) == (0, 2)
    assert run("c", 5, env={"TORCHINDUCTOR_CACHE_DIR": str(jobs.directory / "cold")})[0] == weights
