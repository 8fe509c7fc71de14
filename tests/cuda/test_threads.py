"""The threads that the launcher adds to a worker do not grow with the CPUs of its host."""

import pytest

from tests.cuda.conftest import WORKERS
from tests.cuda.host import many_cpus
from tests.support.slow import slow


@pytest.mark.parametrize(("options", "threads"), [((), 1), slow(("--hang-timeout=600",), 2)])
def test_a_host_with_224_cpus_and_a_limit_on_tasks_trains(jobs, stand_ins, options, threads):
    env = stand_ins("a", 2).env
    env["LD_PRELOAD"] += f":{many_cpus()}"
    node = jobs.run("a", "--nproc-per-node=2", *options, str(WORKERS / "counts_threads.py"), env=env)
    assert node.ends() == 0
    assert node.text().count(f"added {threads} threads") == 2
