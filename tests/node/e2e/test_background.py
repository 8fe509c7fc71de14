"""Background: what a script has left lives on after a success of its job, and only then."""

import pytest

from rdzv.bare import proc_tree
from tests.support.e2e.harness import JobHarness, until

pytestmark = pytest.mark.torch(False)

SCRIPT = """
import os, subprocess, sys, time
os.chdir(os.environ["HARNESS_DIR"])
name = f"{os.environ['HARNESS_NODE']}-{os.environ['RENDEZVOUSD_ROUND']}"
if not (fork := os.fork()):
    time.sleep(600)
program = subprocess.Popen(["sh", "-c", "until [ -e go ]; do sleep 0.05; done; echo uploaded"])
with open(f".{name}", "w") as file:
    print(fork, program.pid, file=file)
os.rename(f".{name}", name)
while name == "b-1" and not os.path.exists("fail"):
    time.sleep(0.05)
sys.exit(int(sys.argv[1]) or name == "b-1")
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    return str(tmp_path / "train.py")


def alive(jobs: JobHarness, name: str) -> list[bool]:
    """Return whether the fork and the program of this node and round live."""
    return [not proc_tree.is_dead(int(pid)) for pid in (jobs.directory / name).read_text().split()]


@pytest.mark.parametrize("method", ["exec", "zygote"])
def test_background_a_program_lives_on_and_prints_but_a_fork_ends(jobs, script, method):
    launcher = jobs.run("a", f"--start-method={method}", script, "0")
    assert launcher.ends() == 0
    assert alive(jobs, "a-1") == [False, True]
    assert launcher.printed(r"go on in the background: sh \(pid \d+\)$")
    (jobs.directory / "go").touch()
    until(lambda: launcher.text().endswith("uploaded\n"), "the program prints")


def test_background_ends_after_a_failure(jobs, script):
    assert jobs.run("a", script, "3").ends() == 3
    assert alive(jobs, "a-1") == [False, False]


def test_background_of_a_node_that_has_succeeded_ends_before_the_next_round(jobs, script):
    jobs.daemon()
    nodes = [jobs.launch(name, "2", restarts=1, worker=(script, "0")) for name in "ab"]
    jobs.until(lambda: (jobs.directory / "a-1").exists() and alive(jobs, "a-1") == [False, True], "a has succeeded")
    (jobs.directory / "fail").touch()
    assert [node.ends() for node in nodes] == [0, 0]
    assert (alive(jobs, "a-1"), alive(jobs, "a-2")) == ([False, False], [False, True])
    (jobs.directory / "go").touch()
