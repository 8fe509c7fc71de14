"""`--log-level=debug` adds the lines of the launcher and its workers, and changes nothing else."""

import pytest

SCRIPT = """
import logging, sys
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.launcher_link import log

log.warning("a warning without a handler")
logging.basicConfig(level=logging.DEBUG, format="script: %(message)s")
logging.debug("its own line")
log.debug("rdzv: a decision")
print("its last words", file=sys.stderr)
with suppress(RuntimeError):
    raise RuntimeError("Connection reset by peer")
sys.exit(3)
"""
NO_TORCH = pytest.mark.torch(False)


@pytest.mark.parametrize(
    ("level", "method"),
    [("debug", "zygote"), *(pytest.param(level, "exec", marks=NO_TORCH) for level in ("debug", "info"))],
)
def test_only_the_option_prints_decisions_and_ignored_errors(jobs, level, method):
    (script := jobs.directory / "train.py").write_text(SCRIPT)
    options = ["--standalone", f"--start-method={method}", f"--log-level={level}"]
    node = jobs.run("a", *options, str(script), env={"PET_LOG_LEVEL": "WARNING"})
    assert node.ends() == 3
    text = node.text()
    for line in (
        "debug: WorkerEnded(",
        "text='its last words'",
        "rdzv: debug: a decision",
        "train.py:12: RuntimeError",
    ):
        assert (line in text) == (level == "debug"), line
    assert "a warning without a handler" in text
    assert [line for line in text.splitlines() if line.startswith("script: ")] == ["script: its own line"]
    assert "job failed: rank 0 on " in text
    assert "victim=True" not in text
