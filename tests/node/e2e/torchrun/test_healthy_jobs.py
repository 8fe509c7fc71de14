"""A job without a fault is the same job as under torchrun."""

import re
import textwrap

import pytest

from tests.support.e2e.harness import RDZVRUN, WORKERS

HEALTHY = str(WORKERS / "healthy.py")


def script(jobs, text):
    (path := jobs.directory / "train.py").write_text(textwrap.dedent(text))
    return str(path)


JOINS = """
    import atexit, threading, torch.distributed
    from rdzv import progress

    handlers = atexit._ncallbacks()
    for step in range(5):
        progress(step=step)
    assert any(it.name.startswith("rdzv-") for it in threading._enumerate()), "this test needs a thread of ours"
    assert (threading.enumerate(), threading.active_count()) == ([threading.main_thread()], 1)
    assert atexit._ncallbacks() == handlers
"""


def test_a_script_finds_no_thread_to_wait_for_and_gets_no_exit_handler_and_no_warning(jobs):
    node = jobs.run("a", "--hang-timeout=600", "--nproc-per-node=2", script(jobs, JOINS))
    assert node.ends() == 0
    assert "WorkerServer" not in node.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "size", "rounds", "line"),
    [
        ("rollback", 2, 2, "step 5 has gradients that are not finite again, so the script gets them"),
        ("sweep", 2, 2, "job succeeded, but a training has ended with weights that are not finite"),
        ("written", 3, 1, r"bias` of rank 1 is no longer that of the other ranks"),
        ("expert", 3, 1, r"` of rank 1 is no longer that of the other ranks"),
        ("sparse kill", 3, 2, "resuming from the snapshot of step [56]"),
    ],
)
def test_each_rank_ends_with_the_weights_that_it_has_without_the_flag(jobs, words, size, rounds, line):
    def run(name, *options):
        common = (f"--nproc-per-node={size}", "--max-restarts=1", "--start-method=zygote", "--preload=torch._dynamo")
        command = (str(RDZVRUN), *common, "--no-learn-imports", *options)
        node = jobs.start(name, *command, env={"OMP_NUM_THREADS": "1"}, directory=folder)
        assert node.ends() == 0
        return node, sorted(re.findall(r"weights of rank \d: \[.*?\]", node.text()))

    (folder := jobs.directory / "run").mkdir()
    _, wanted = run("plain", HEALTHY, words.split()[0])
    node, found = run("a", "--rescue", HEALTHY, *words.split())
    assert (found, len(found)) == (wanted, size)
    assert re.search(line, node.text())
    assert len(re.findall(r"round \d: ", node.text())) == rounds
    assert not re.search("left no trace|bad numbers again|majority", node.text())
