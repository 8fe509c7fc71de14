"""A trainer with services: whole jobs with real daemons and launchers. test_real_services.py has real servers."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from rendezvousd.common.exit_codes import USAGE
from tests.support.e2e.harness import RDZVRUN, WORKERS, JobHarness, LauncherProcess
from tests.support.paths import ROOT
from tests.support.ports import free_port

pytestmark = pytest.mark.torch(False)

NEEDS = ("--needs=gen:2",)


def serve(jobs: JobHarness, name: str, *args: str, service: str = "gen", endpoint: str = "") -> LauncherProcess:
    where = (f"--rdzv-endpoint={endpoint or jobs.daemons[-1].endpoint}", "--rdzv-id=job", f"--node-name={name}")
    inherited = {"RANK": "5", "MASTER_ADDR": "pod-0", "PET_START_METHOD": ""}
    return jobs.run(name, f"--service={service}", *where, str(WORKERS / "service.py"), *args, env=inherited)


def started(jobs: JobHarness, name: str, number: int) -> dict:
    path = jobs.directory / f"{name}-{number}.json"
    jobs.until(path.exists, f"{name} serves in round {number}")
    return json.loads(path.read_text())


def status(jobs: JobHarness, *options: str) -> str:
    command = [RDZVRUN.with_name("rdzvctl"), "status", f"--endpoint={jobs.daemons[-1].endpoint}", *options, "job"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.smoke
def test_services_start_restart_and_end_with_their_trainer(jobs: JobHarness) -> None:
    jobs.daemon()
    trainer = jobs.launch("a", nproc=2, restarts=1, options=NEEDS)
    trainer.prints(r"missing: service gen \(0 of 2\)")
    first = serve(jobs, "x", "--index=${service_index}", "${hosts.gen.1}", "${rank0_host}", "$${hosts.gen}")
    trainer.prints(r"missing: service gen \(1 of 2\)")
    second = serve(jobs, "y")
    world = jobs.world(2)
    env, service = jobs.progress(event="start")[0]["env"], started(jobs, "x", 1)
    assert (env["GROUP_WORLD_SIZE"], env["RENDEZVOUSD_HOSTS_GEN"]) == ("1", "127.0.0.1,127.0.0.1")
    assert service["args"] == ["--index=0", "127.0.0.1", "127.0.0.1", "${hosts.gen}"]
    assert service["env"]["RENDEZVOUSD_RANK0_HOST"] == env["MASTER_ADDR"]
    assert started(jobs, "y", 1)["env"]["RENDEZVOUSD_SERVICE_INDEX"] == "1"
    of_torch = [name for name in service["env"] if re.search("RANK$|WORLD_SIZE|^MASTER_|AGENT_STORE", name)]
    assert of_torch == []

    jobs.order("service-y", "3")
    assert jobs.world(2, after=world).restart == 1
    trainer.prints("round 1 is over: service gen on y exited with code 3\n  engine: last words")
    started(jobs, "x", 2)
    jobs.order("finish")
    assert [node.ends() for node in (trainer, first, second)] == [0, 0, 0]
    assert not jobs.alive()
    assert not any(node.printed("warning") for node in (trainer, first, second))


@pytest.mark.slow
def test_all_exit_with_the_code_of_a_service_that_ends_the_job_which_it_hosts(jobs: JobHarness) -> None:
    endpoint = f"127.0.0.1:{free_port()}"
    service = serve(jobs, "x", endpoint=endpoint)
    service.prints("only services have joined")
    trainer = jobs.launch("a", endpoint=endpoint, options=("--needs=gen",))
    assert serve(jobs, "typo", service="gne", endpoint=endpoint).ends() == USAGE
    jobs.world(1)
    jobs.order("service-x", "7")
    assert (trainer.ends(), service.ends()) == (7, 7)
    assert trainer.summary()[0] == "job failed: service gen on x exited with code 7"
    assert trainer.summary()[-1] == "  engine: last words"


@pytest.mark.slow
def test_rdzvctl_shows_roles_and_services(jobs: JobHarness) -> None:
    jobs.daemon()
    jobs.launch("a", options=(*NEEDS, "--role=learner")).prints("missing")
    assert "missing: service gen (0 of 2)" in status(jobs)
    serve(jobs, "x").prints("missing")
    serve(jobs, "y")
    jobs.world(1)
    serve(jobs, "z").prints("has all nodes of service gen")
    text, job = status(jobs), json.loads(status(jobs, "-o", "json"))
    assert "round 1, 1 of 1 nodes, 1 ranks" in text
    assert re.search(
        r"a +learner +0 .*\nx +service gen 0 +- .*\ny +service gen 1 +- .*\nz +service gen +- +spare", text
    )
    assert (job["needs"], job["round_nodes"]) == ({"gen": 2}, 1)
    shown = [(node["role"], node["service"], node["service_index"], node["first_rank"]) for node in job["nodes"]]
    assert shown == [("learner", "", None, 0), ("", "gen", 0, None), ("", "gen", 1, None), ("", "gen", None, None)]


@pytest.mark.slow
def test_a_new_daemon_goes_on_with_the_round_and_replaces_a_service(jobs: JobHarness) -> None:
    served = jobs.daemon()
    trainer, service = jobs.launch("a", options=("--needs=gen",)), serve(jobs, "x")
    world = jobs.world(1)
    started(jobs, "x", 1)
    served.process.kill()
    served.process.wait()
    jobs.daemon(listen=served.endpoint)
    spare = serve(jobs, "y")
    spare.prints("has all nodes of service gen")
    jobs.goes_on(world)
    service.kill()
    started(jobs, "y", 2)
    jobs.world(1, after=world)
    jobs.order("finish")
    assert (trainer.ends(), spare.ends()) == (0, 0)


@pytest.mark.slow
@pytest.mark.torch(True)
def test_a_trainer_with_rescue_keeps_its_steps_when_its_service_fails(jobs: JobHarness) -> None:
    jobs.daemon()
    options = ("--needs=gen", "--rescue", f"--rescue-dir={jobs.directory / 'rescues'}")
    script = (str(ROOT / "examples/tutorial/rescued.py"), "3")
    trainer, service = jobs.launch("a", nproc=2, restarts=1, options=options, worker=script), serve(jobs, "x")
    jobs.until(lambda: "epoch 0, batch 19" in trainer.text(), "an epoch is over")
    jobs.order("service-x", "3")
    assert (trainer.ends(), service.ends()) == (0, 0)
    assert trainer.printed("round 1 is over: service gen on x exited with code 3")
    assert trainer.printed("^round 2: ")
    assert trainer.text().count("epoch 0, batch 9:") == 1
