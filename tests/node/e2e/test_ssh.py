"""`rdzvrun --hosts`, with the system's ssh and sshd in network namespaces."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import rdzv
from rendezvousd.common.token_lines import digest_in
from tests.support.certificates import make_certificate, make_certificates
from tests.support.e2e.harness import STAND_IN, WORKERS, JobHarness, LauncherProcess, until
from tests.support.e2e.ssh_hosts import SshHosts, missing, ssh_hosts
from tests.support.paths import ROOT

pytestmark = [pytest.mark.system(missing()), pytest.mark.torch(False)]

ARGUMENTS = ["two words", 'it\'s "$(touch made)"; `touch made` \\', "--hosts=x", "", "line\nbreak", "\udcff"]
REPORTS = """
import json, os, sys
names = ("NCCL_MINE", "TORCH_MINE", "NAMED_TOKEN", "PLAIN", "HF_TOKEN", "RENDEZVOUSD_TOKEN")
print(json.dumps([sys.executable, os.getcwd(), sys.argv[1:], [os.environ.get(name) for name in names]]))
"""


@pytest.fixture
def hosts(jobs: JobHarness) -> Iterator[SshHosts]:
    with ssh_hosts(jobs, ("n1", "n2", "n3", "n4", "n5", "n6")) as hosts:
        yield hosts


def start(hosts: SshHosts, names: str, *options: str) -> LauncherProcess:
    for name in names.split(","):
        hosts.boot(name)
    return hosts.run("rdzvrun", f"--hosts={names}", *options, *STAND_IN)


def ends_everywhere(jobs: JobHarness) -> None:
    until(lambda: not jobs.alive(), "no process is left", detail=lambda: str(jobs.alive()))


def test_a_job_survives_a_host_which_returns_and_ends_everywhere_at_ctrl_c(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "n1,n2,n3", "--nnodes=2")
    first = jobs.world(2)
    assert first.nodes == ("n1", "n2")
    command.prints("^this node waits as a spare$")
    [token] = {it.environ()["RENDEZVOUSD_TOKEN"] for it in jobs.alive(what="--node-name=")}
    assert digest_in(token), "its holders use TLS"
    assert not [it for it in psutil.process_iter(["cmdline"]) if token in " ".join(it.info["cmdline"] or ())]

    hosts.kill("n1")
    second = jobs.world(2, after=first)
    assert second.nodes == ("n2", "n3")
    hosts.boot("n1")
    command.prints("^n1 is back$")
    hosts.kill("n2")
    assert set(jobs.world(2, after=second).nodes) == {"n1", "n3"}

    command.send(signal.SIGINT)
    assert command.ends() == 130
    ends_everywhere(jobs)
    assert command.text().count("round 1: 2 nodes, 2 ranks") == 1
    assert token not in command.text()


def test_the_hosts_get_the_python_the_folder_the_arguments_and_the_variables(jobs: JobHarness, hosts: SshHosts) -> None:
    folder = jobs.directory / "it's a $folder"
    folder.mkdir()
    (folder / "json.py").write_text("")  # it must not hide the module from a launcher
    (folder / "code").mkdir()
    (folder / "code/reports.py").write_text(REPORTS)
    (folder / "hostfile").write_text("# the head trains too\r\nlocalhost slots=2\r\nn2\r\n")
    (hosts.folder / ".bashrc").write_text("printf 'welcome'\n")
    hosts.boot("n2")  # the head needs no sshd
    env = {"NCCL_MINE": "1", "TORCH_MINE": "a 'b'\n", "NAMED_TOKEN": "$HOME", "PLAIN": "x"}
    env |= {"HF_TOKEN": "private", "RENDEZVOUSD_TOKEN": "mine"}
    words = ("rdzvrun", "--hostfile=hostfile", "--env=NAMED_*", "code/reports.py", *ARGUMENTS)
    command = hosts.run(*words, env=env, directory=folder)
    assert command.ends() == 0
    reports = dict(line.split(" ", 1) for line in command.text().splitlines() if line.endswith("]]"))
    assert sorted(reports) == ["[localhost:0]", "[localhost:1]", "[n2:2]"]
    for prefix, report in reports.items():
        python, directory, arguments, (*values, token) = json.loads(report)
        assert (Path(python).parent, directory, arguments) == (Path(sys.executable).parent, str(folder), ARGUMENTS)
        assert values == ["1", "a 'b'\n", "$HOME", "x", None if "n2" in prefix else "private"]
        assert token.startswith("worker.")
    assert command.summary() == ["job succeeded"]
    assert command.printed("the hosts do not get .*HF_TOKEN")
    assert not command.printed("master 127|welcome|private")
    assert not list(jobs.directory.rglob("made"))


def test_the_example_exits_with_the_code_of_the_job(jobs: JobHarness, hosts: SshHosts) -> None:
    for name in ("n1", "n2"):
        hosts.boot(name)
    command = hosts.run(str(ROOT / "examples/ssh.sh"), "n1,n2", "--outcome-file=outcome", *STAND_IN)
    jobs.world(2)
    jobs.order("rank-1", "exit 143")  # a launcher that gets SIGTERM has this code too
    assert command.ends() == 143
    assert command.summary()[0].startswith("job failed: rank 1 on n2 exited with code 143")
    assert len(jobs.progress(event="start")) == 2
    assert (jobs.directory / "outcome").read_text() == "143\n"


def test_rdzvctl_finds_the_job_on_a_head_that_trains_too(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "head,n1")
    jobs.world(2)
    run_id = command.prints("^run id (.*)$")[1]
    assert hosts.run("rdzvctl", "close", "--yes", run_id).ends() == 0
    assert command.ends() == 92


def test_the_launchers_leave_when_the_command_is_killed(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "n1,n2")
    jobs.world(2)
    command.kill()
    ends_everywhere(jobs)
    until(lambda: not hosts.processes("head"), "the head has no process")


def test_each_host_that_cannot_run_the_job_is_named_before_any_worker_starts(jobs: JobHarness, hosts: SshHosts) -> None:
    folder, packages = jobs.directory / "shared/work", jobs.directory / "packages"
    for path in (folder / "code", packages):
        path.mkdir(parents=True)
    (folder / "code/train.py").write_text("open('started', 'w')")
    older = f"mkdir {packages}/rdzv && echo '__version__ = \"0.9.0\"' > {packages}/rdzv/__init__.py"
    hosts.boot("n1", keys="host.pub")
    hosts.boot("n2", before=f"mount -t tmpfs empty {Path(sys.executable).parent}")
    hosts.boot("n3", before=f"mount -t tmpfs empty {folder}/code")
    hosts.boot("n4", before=f"mount -t tmpfs other {packages} && {older}")
    hosts.boot("n6", before=f"mount -t tmpfs empty {folder.parent}")
    unknown = hosts.hosts["n1"].address
    env = {"PYTHONPATH": f"{packages}:{jobs.environment('')['PYTHONPATH']}"}
    command = hosts.run(
        "rdzvrun", f"--hosts=head,n1,n2,n3,n4,n5,n6,{unknown}", "code/train.py", env=env, directory=folder
    )
    assert command.ends() == 2
    expected = [
        "warning: n1: the login is refused",
        f"warning: n2: {Path(sys.executable).parent}",
        "warning: n3: training script code/train.py: no such file",
        f"warning: n4: rendezvousd 0.9.0 is installed, and this command has {rdzv.__version__}",
        "warning: n5: ssh: connect to host n5 port 22: Connection refused",
        f"warning: n6: cannot enter the folder {folder}: No such file",
        f"warning: {unknown}: the host key is unknown",
        "the job does not start: 1 of 8 hosts can run it",
    ]
    assert [line[: len(start)] for line, start in zip(command.lines(), expected, strict=True)] == expected
    assert not (folder / "started").exists()


def test_a_short_cut_restarts_nothing(jobs: JobHarness, hosts: SshHosts) -> None:
    with (hosts.folder / "config").open("a") as config:
        config.write("ServerAliveInterval 1\nServerAliveCountMax 1\n")
    command = start(hosts, "n1,n2")
    world = jobs.world(2)
    with hosts.cut("n2"):
        command.prints("node n2 is silent")
    command.prints("node n2 was silent")
    jobs.goes_on(world)
    jobs.order("finish")
    assert command.ends() == 0
    assert not command.printed("lost n2")


@pytest.mark.slow
def test_a_launcher_leaves_when_its_link_is_gone_for_good(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "n1,n2", "--nnodes=1:2", "--rdzv-conf=join_timeout=20,lease=5,last_call_timeout=20")
    first = jobs.world(2)
    with hosts.cut("n2"):
        alone = jobs.world(1, after=first)
        until(lambda: not jobs.alive("n2", "python"), "the launcher of n2 leaves")
    assert jobs.world(2, after=alone).nodes == ("n1", "n2")
    jobs.order("finish")
    assert command.ends() == 0


@pytest.mark.slow
def test_a_killed_launcher_starts_again(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "n1,n2")
    first = jobs.world(2)
    [launcher] = jobs.alive("n2", "--node-name=")
    launcher.kill()
    assert jobs.world(2, after=first).nodes == ("n1", "n2")
    assert command.printed(r"the launcher of n2 has ended: signal 9 \(SIGKILL\); it starts again$")


def test_a_job_trains_on_without_its_connections(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "n1,n2")
    world = jobs.world(2)
    for ssh in [it for it in hosts.processes("head") if it.name() == "ssh"]:
        ssh.kill()
    command.prints("^n1 is back$")
    command.prints("^n2 is back$")
    jobs.goes_on(world)
    jobs.order("finish")
    assert command.ends() == 0
    assert len(jobs.progress(event="start")) == 2
    ends_everywhere(jobs)


@pytest.mark.slow
def test_uncordon_gives_a_drained_host_a_new_launcher(jobs: JobHarness, hosts: SshHosts) -> None:
    command = start(hosts, "n1,n2")
    first = jobs.world(2)
    assert hosts.run("rdzvctl", "drain", "--yes", "n2").ends() == 0
    command.prints("to give it a new one: rdzvctl uncordon")
    assert hosts.run("rdzvctl", "uncordon", "n2").ends() == 0
    assert jobs.world(2, after=first).nodes == ("n1", "n2")
    command.send(signal.SIGHUP)
    assert command.ends() == 129


def lasting(jobs: JobHarness, hosts: SshHosts, *arguments: str, on: str = "head") -> LauncherProcess:
    place = (f"--rdzv-endpoint=file://{jobs.directory}/meet", "--rdzv-id=lasting", "--rdzv-conf=trust_folder=1")
    options = ("--hosts=n1,n2,n3", "--nnodes=2", "--max-restarts=1")
    return hosts.run("rdzvrun", *options, *place, *STAND_IN, *arguments, on=on)


def test_a_job_with_an_endpoint_outlives_its_command_and_is_followed(jobs: JobHarness, hosts: SshHosts) -> None:
    for name in ("n1", "n2", "n3"):
        hosts.boot(name)
    lasting(jobs, hosts).prints("^this node waits as a spare$")
    first = jobs.world(2)
    hosts.kill("head")
    endpoint = f"--endpoint=file://{jobs.directory}/meet"
    assert hosts.run("rdzvctl", "drain", endpoint, "--yes", "n2", on="n4").ends() == 0
    until(lambda: len(jobs.progress(event="start")) == 4, "the spare takes the seat")
    until(lambda: not jobs.alive("n2", "python"), "the launcher of n2 leaves")

    other = lasting(jobs, hosts, "--lr=2", on="n4")
    assert other.ends() == 2
    assert other.printed("runs with another script or other arguments; .* rdzvctl close")
    follower = lasting(jobs, hosts, on="n4")
    follower.prints("the launcher of n2 has ended")
    jobs.goes_on(jobs.world(2, after=first))
    assert not jobs.alive("n2", "--node-name=")
    jobs.order("finish")
    assert follower.ends() == 0
    ends_everywhere(jobs)

    late = lasting(jobs, hosts, on="n4")
    assert late.ends() == 2
    assert late.printed("has succeeded, and an earlier command has had that result")
    logs = list(hosts.folder.rglob("lasting.*.log"))
    assert [log.stat().st_mode & 0o777 for log in logs] == [0o600] * 3


@pytest.mark.slow
def test_only_ctrl_c_in_the_first_command_cancels_a_job_with_an_endpoint(jobs: JobHarness, hosts: SshHosts) -> None:
    for name in ("n1", "n2", "n3"):
        hosts.boot(name)
    command = lasting(jobs, hosts)
    command.prints("^this node waits as a spare$")
    world = jobs.world(2)
    follower = lasting(jobs, hosts, on="n4")
    follower.prints("^following the job")
    follower.send(signal.SIGINT)
    assert follower.ends() == 130
    jobs.goes_on(world)
    command.send(signal.SIGINT)
    assert command.ends() == 130
    ends_everywhere(jobs)


@pytest.mark.slow
def test_a_trainer_and_its_service_meet_at_a_daemon_with_tls(jobs: JobHarness, hosts: SshHosts) -> None:
    folder = jobs.directory
    make_certificates(folder)
    make_certificate(folder, "server", names="DNS:n5")
    token = {"RENDEZVOUSD_TOKEN": "the-secret-of-the-team"}
    tls = (f"--tls-cert={folder}/server.crt", f"--tls-key={folder}/server.key")
    daemon = hosts.run("rendezvousd", "--listen=0.0.0.0:29400", *tls, env=token, on="n5")
    until(lambda: "29400" in daemon.text(), "the daemon listens")
    for name in ("n1", "n2"):
        hosts.boot(name)
    env = {**token, "RENDEZVOUSD_CLIENT_CA": "ca.crt"}
    words = ("rdzvrun", "--rdzv-endpoint=n5", "--rdzv-id=job")
    service = hosts.run(*words, "--hosts=n2", "--service=judge", str(WORKERS / "service.py"), env=env)
    trainer = hosts.run(*words, "--hosts=n1,n2", "--needs=judge", *STAND_IN, env=env)
    jobs.world(2)
    other = hosts.run(*words, "--hosts=head", *STAND_IN, "--lr=2", env=env)  # only the daemon knows the command
    assert other.ends() == 2
    assert other.printed("runs with another script or other arguments")
    jobs.order("finish")
    assert (trainer.ends(), service.ends()) == (0, 0)
    daemon.send(signal.SIGTERM)
    ends_everywhere(jobs)


@pytest.mark.slow
def test_a_host_with_an_old_module_is_named_and_sighup_stops_nothing(jobs: JobHarness, hosts: SshHosts) -> None:
    for name, rate in (("work", 2), ("old", 1)):
        (jobs.directory / name).mkdir()
        (jobs.directory / name / "settings.py").write_text(f"RATE = {rate}")
        (jobs.directory / name / "train.py").write_text("import os, settings\nos.kill(os.getpid(), 1)")
    hosts.boot("n1")
    hosts.boot("n2", before=f"mount --bind {jobs.directory}/old {jobs.directory}/work")
    refused = hosts.run("rdzvrun", "--hosts=n1,n2", "train.py", directory=jobs.directory / "work")
    assert refused.ends() == 2
    assert refused.printed("^the job does not start: .*settings.py of n2 differs from that of this command")
    line = ("rdzvrun", "--hosts=n1,n2", "--rdzv-conf=same_command=0", "train.py")
    command = hosts.run(*line, directory=jobs.directory / "work")
    assert command.ends() == 0
    assert command.printed("^warning: n2: settings.py differs from the copy of this command")


def test_a_host_with_an_old_script_keeps_the_job_from_starting(jobs: JobHarness, hosts: SshHosts) -> None:
    for name, rate in (("work", 2), ("old", 1)):
        (jobs.directory / name).mkdir()
        (jobs.directory / name / "train.py").write_text(f"RATE = {rate}")
    hosts.boot("n1")
    hosts.boot("n2", before=f"mount --bind {jobs.directory}/old {jobs.directory}/work")
    command = hosts.run("rdzvrun", "--hosts=n1,n2", "train.py", directory=jobs.directory / "work")
    assert command.ends() == 2
    assert command.printed("^the job does not start: the script of n2 differs from that of this command")
    meant = ("rdzvrun", "--hosts=n1,n2", "--rdzv-conf=same_command=0", "train.py")
    assert hosts.run(*meant, directory=jobs.directory / "work").ends() == 0
