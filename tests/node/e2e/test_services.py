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


def serve(
    jobs: JobHarness, name: str, *args: str, service: str = "gen", endpoint: str = "", check: str = ""
) -> LauncherProcess:
    where = (f"--rdzv-endpoint={endpoint or jobs.daemons[-1].endpoint}", "--rdzv-id=job", f"--node-name={name}")
    where += (f"--ready-command={check}",) if check else ()
    inherited = {"RANK": "5", "MASTER_ADDR": "pod-0", "PET_START_METHOD": ""}
    return jobs.run(name, f"--service={service}", *where, str(WORKERS / "service.py"), *args, env=inherited)


def started(jobs: JobHarness, name: str, number: int) -> dict:
    path = jobs.directory / f"{name}-{number}.json"
    jobs.until(path.exists, f"{name} serves in round {number}")
    return json.loads(path.read_text())


def status(jobs: JobHarness, *options: str, verb: str = "status") -> str:
    command = [RDZVRUN.with_name("rdzvctl"), verb, f"--endpoint={jobs.daemons[-1].endpoint}", *options, "job"]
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


def test_the_trainer_starts_in_each_round_when_its_server_is_ready(jobs: JobHarness) -> None:
    jobs.daemon()
    trainer = jobs.launch("a", restarts=2, options=("--needs=gen", "--hang-timeout=1"))
    serve(jobs, "x", check='rm "$HARNESS_DIR/ready-${service_index}"')
    trainer.prints(r"waiting for service gen on x, which started \d+ s ago; its last line: engine: loading")
    why = status(jobs, verb="why")
    assert "the workers wait for service gen on x" in why
    assert "passes its --ready-command" in why
    assert "rdzvctl restart" not in why
    assert "[x:gen round 1] engine: loading the weights" in status(jobs, verb="logs")
    assert not jobs.progress()
    (jobs.directory / "ready-0").touch()
    world = jobs.world(1)
    assert re.search(r"service gen on x, pid \d+\n.*service.py", status(jobs, verb="stacks"))

    jobs.order("service-x", "0")
    trainer.prints("round 1 is over: service gen on x exited with code 0\n  engine: last words")
    started(jobs, "x", 2)
    assert len(jobs.progress(event="start")) == 1
    (jobs.directory / "ready-0").touch()
    assert jobs.world(1, after=world).restart == 1
    jobs.order("finish")
    assert trainer.ends() == 0


def test_a_service_that_is_never_ready_is_the_cause_after_the_start_timeout(jobs: JobHarness) -> None:
    jobs.daemon()
    trainer = jobs.launch("a", options=("--needs=gen", "--start-timeout=3"))
    service = serve(jobs, "x", check="false")
    assert (trainer.ends(), service.ends()) == (1, 1)
    assert trainer.summary()[0].startswith("job failed: service gen on x was not ready within --start-timeout")
    assert not jobs.progress()


@pytest.mark.parametrize(
    ("check", "args", "error"),
    [
        ("no-such-program", (), "--ready-command exited with code 127: .*no-such-program"),
        ("curl 'localhost", (), "--ready-command exited with code 2: .*[Uu]n(terminated|expected)"),
        ("test ${hosts.gne}", (), r"\$\{hosts.gne\} has no value"),
        ("", ("${hosts.gen.1}",), r"\$\{hosts.gen.1\} has no value"),
    ],
)
def test_a_mistake_in_the_command_line_of_a_service_ends_the_job_at_once(jobs, check, args, error) -> None:
    jobs.daemon()
    trainer = jobs.launch("a", restarts=3, options=("--needs=gen",))
    service = serve(jobs, "x", *args, check=check)
    assert (trainer.ends(), service.ends()) == (USAGE, USAGE)
    assert trainer.printed(f"job failed: service gen on x has a mistake in its command line: {error}")
    assert not trainer.printed("round 2|may be bad")


def test_the_cause_has_the_errors_of_a_service_and_the_only_trainer_is_no_suspect(jobs: JobHarness) -> None:
    where = (f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=job", "--no-python")
    server = "echo 'ERROR the engine is dead, token=hf_0123456789abcdefghij'; echo serving; touch $0; exec sleep 600"
    ready = jobs.directory / "ready"
    jobs.run(
        "x", "--node-name=x", "--service=gen", f"--ready-command=rm {ready}", *where, "sh", "-c", server, str(ready)
    )
    trainer = jobs.run("a", "--node-name=a", "--needs=gen", "--max-restarts=3", *where, "sh", "-c", "exit 5")
    assert trainer.ends() == 5
    side = 'service gen on x was ready and had printed "ERROR the engine is dead, token=[removed]"'
    assert trainer.summary()[0] == f"job failed: rank 0 on a exited with code 5; {side}"
    assert side in status(jobs, verb="why")
    assert not trainer.printed("may be bad")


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
    assert "round 1, 1 of 1 nodes, 1 rank, " in text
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
