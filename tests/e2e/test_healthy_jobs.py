"""A job without a fault is the same job as under torchrun."""

import textwrap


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
