"""Runs a trainer on stand-in GPUs."""

import re

from tests.support.e2e.checks import assert_checked

MORE_WAITS_MAX = 2  # in a step, beyond those of the script


def train(jobs, host, kind, *words, rescue):
    """Return each rank's digest, the step that it has resumed from, and the most waits of a rank in a usual step."""
    (folder := jobs.directory / f"run-{len(jobs.launchers)}").mkdir()
    options = ["--nproc-per-node=2", "--shutdown-timeout=2", *["--rescue", "--max-restarts=1"] * rescue]
    options += ["--start-method=zygote", "--no-learn-imports", "--preload-later=", "--preload=torch._dynamo"]
    node = jobs.run("a", *options, "-m", "tests.cuda.workers.trainers", kind, str(folder), *words, env=host.env)
    assert node.process.wait(280) == 0, node.text()
    found = sorted(re.findall(r"rank (\d): (\w+) after (\d+) steps with (\d+) waits", node.text()))
    _, digests, _, waits = zip(*found, strict=True)
    resumed = re.search(r"resuming from the \w+ of step (\d+)", node.text())
    if resumed:
        assert_checked(node.text())
    return digests, resumed and int(resumed[1]), max(map(int, waits))
