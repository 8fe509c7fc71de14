"""The copy of shards with NCCL: it runs on its own stream, and the result of an aborted collective is never kept."""

import pytest

from tests.cuda.conftest import WORKERS
from tests.cuda.rescues import QUICK, resumed
from tests.support.slow import slow


@pytest.mark.parametrize(
    "fault", ["kill", "abort", "abort update subgroup", slow("abort subgroup"), slow("abort update")]
)
def test_the_snapshot_is_that_of_the_last_complete_step(jobs, stand_ins, fault):
    jobs.daemon()
    options = ["--rescue", "--start-method=zygote", "--shutdown-timeout=2", "--preload-later=", "--no-learn-imports"]
    env = {**stand_ins().env, **QUICK, "TORCH_FR_DUMP_TEMP_FILE": str(jobs.directory / "trace")}
    worker = [str(WORKERS / "sharded.py"), *fault.split()]
    node = jobs.launch("a", nproc=2, restarts=1, options=options, worker=worker, env=env)
    assert resumed(node) == {"4: [8.0, 8.0, 8.0, 8.0]"}
