"""`rdzvrun --hosts` on one machine, with a stand-in for ssh. test_ssh.py has the real one, which needs root."""

import os
import signal

import pytest

from rendezvousd.common.job_records import JobRecords
from rendezvousd.v1.accounts import whole_pb
from tests.support.e2e.harness import RDZVRUN, STAND_IN, until
from tests.support.e2e.speaking import SPEAKER, read_all, start

pytestmark = pytest.mark.torch(False)

RUNS_ITS_LAST_ARGUMENT = """#!/bin/sh
for command; do :; done
env -u LABEL_KEY sh -c "$command"
exit  # so a signal for ssh does not reach that command
"""
WAITS = "import os, time\nwhile not os.path.exists(os.environ['HARNESS_DIR'] + '/go'): time.sleep(0.05)\n"
HOSTS = ("--hosts=n1,n2", "--local-addr=127.0.0.1")


@pytest.fixture
def env(jobs):
    (ssh := jobs.directory / "bin/ssh").parent.mkdir()
    ssh.write_text(RUNS_ITS_LAST_ARGUMENT)
    ssh.chmod(0o755)
    return {"PATH": f"{ssh.parent}:{os.environ['PATH']}", "XDG_STATE_HOME": str(jobs.directory / "state")}


@pytest.mark.smoke
def test_one_command_starts_restarts_and_ends_the_job_of_two_hosts(jobs, env):
    command = jobs.start("head", str(RDZVRUN), *HOSTS, "--max-restarts=1", *STAND_IN, env=env)
    first = jobs.world(2)
    assert not jobs.alive(what="--host-script")  # all users can read a command line
    jobs.order("rank-1", "exit 3")
    assert jobs.world(2, after=first).restart == 1
    command.prints("round 1 is over: rank 1 on n2 exited with code 3")
    twin = jobs.start("head", str(RDZVRUN), *HOSTS, *STAND_IN, env=env)
    assert twin.ends() == 2
    assert twin.printed("^the job does not start: n1: a launcher of job .* still runs this script")
    command.send(signal.SIGINT)
    assert command.ends() == 130
    until(lambda: not jobs.alive(), "no process is left", detail=lambda: str(jobs.alive()))


def test_a_failed_job_leaves_its_record_and_the_command_that_reads_it(jobs, env):
    fails = "--no-python", "sh", "-c", "exit 3", "--hub_token=made-up"
    command = jobs.start("head", str(RDZVRUN), *HOSTS, "--rdzv-id=night", *fails, env=env)
    assert (command.ends(), command.lines()[-1]) == (3, "to see this again: rdzvctl why night")
    (account,) = JobRecords(env).read("night", [])
    assert whole_pb(account).job.script == "sh -c 'exit 3' --hub_token=[removed]"


def test_a_burst_arrives_whole_through_a_slow_reader_and_a_lost_connection(jobs, env):
    lines = 350_000  # more than the queues of a launcher and of the command together
    ours, theirs = os.pipe()
    command = start(jobs, *HOSTS, SPEAKER, "torrent", str(lines), stdout=theirs, env=env, is_node=False)
    os.close(theirs)
    data = os.read(ours, 1000)
    for tether in jobs.alive(what="rdzv.node.ssh.tether"):
        tether.kill()
    command.prints("^n2 is back$")
    data += read_all(ours)
    assert command.ends() == 0
    for rank in (0, 1):
        expected = [b"%d %d %s" % (rank, it, b"x" * (it % 150)) for it in range(lines)]
        assert [line for line in data.splitlines() if line.startswith(b"%d " % rank)] == expected


def test_a_setting_that_would_stay_behind_is_refused_until_it_is_sent(jobs, env):
    (script := jobs.directory / "train.py").write_text("import os\nassert os.environ['LABEL_KEY'] == 'fine'")
    env = {**env, "LABEL_KEY": "fine"}
    refused = jobs.start("head", str(RDZVRUN), *HOSTS, str(script), env=env)
    assert refused.ends() == 2
    option = refused.prints("the script names LABEL_KEY, and n1, n2 would not get your value; add (.*), or")[1]
    assert jobs.start("head", str(RDZVRUN), *HOSTS, option, str(script), env=env).ends() == 0


def test_a_success_is_the_result_of_one_command_and_of_its_program(jobs, env):
    (script := jobs.directory / "train.py").write_text(WAITS)
    place = (f"--rdzv-endpoint=file://{jobs.directory}/meet", "--rdzv-id=once", "--rdzv-conf=trust_folder=1")

    def run():
        return jobs.start("head", str(RDZVRUN), "--hosts=n1,n2", *place, str(script), env=env)

    both = run(), run()
    for command in both:
        command.prints("Ctrl-C")
    assert sorted(bool(command.printed("press Ctrl-C here")) for command in both) == [False, True]
    jobs.until(lambda: len(jobs.alive(what="--node-name=")) == 2, "both launchers run")
    for command in both:
        command.send(signal.SIGHUP)
        assert command.ends() == 129
    (jobs.directory / "go").touch()
    until(lambda: not jobs.alive(), "the job has ended")
    script.write_text(f"{WAITS}RATE = 2")
    assert run().ends() == 2
    script.write_text(WAITS)
    assert [run().ends(), run().ends()] == [0, 2]
