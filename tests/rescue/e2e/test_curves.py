"""examples/frameworks/curves.py leaves one curve in each logger. wandb is offline, and MLflow writes to a folder."""

import json
import re
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.support.e2e.harness import RDZVRUN
from tests.support.paths import ROOT

LOCAL = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_X_DISABLE_META": "true"}
LOCAL |= {"WANDB_X_DISABLE_STATS": "true", "MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "1"}
LOCAL |= {"MLFLOW_ALLOW_FILE_STORE": "true", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
# Each round of the first job ends in its fifth step.
FAULTS = """
def fail(optimizer, *_):
    updates = max((int(state["step"]) for state in optimizer.state.values()), default=0)
    if "SLURM_RESTART_COUNT" not in os.environ and updates == 4 * int(os.environ["RENDEZVOUSD_ROUND"]):
        __import__("time").sleep(1)  # for the copy of the last step
        os.kill(os.getpid(), 9)


from torch.optim.optimizer import register_optimizer_step_pre_hook
register_optimizer_step_pre_hook(fail)
"""
READ = """
import json, mlflow
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

(run,) = mlflow.search_runs(search_all_experiments=True, output_format="list")
events = EventAccumulator("curves/first").Reload()
(tag,) = [tag for tag in events.Tags()["scalars"] if tag in ("loss", "train/loss")]
curves = mlflow.MlflowClient().get_metric_history(run.info.run_id, "loss"), events.Scalars(tag)
print(json.dumps([sorted({(point.step, point.value) for point in curve}) for curve in curves]))
"""


@pytest.mark.slow
@pytest.mark.skipif(not all(map(find_spec, ("wandb", "mlflow", "tensorboard"))), reason="needs .ci/run packages")
@pytest.mark.parametrize("driver", ["loop", "transformers", "lightning"])
def test_a_restart_and_a_requeue_leave_one_curve(jobs, monkeypatch, driver):
    monkeypatch.setattr("tests.support.e2e.harness.LIMIT_S", 300.0)
    run = jobs.directory / "run"
    run.mkdir()
    source = (ROOT / "examples/frameworks/curves.py").read_text()
    (run / "train.py").write_text(source.replace("\ndef main():", f"{FAULTS}\ndef main():"))
    env = LOCAL | {"MLFLOW_TRACKING_URI": (run / "mlruns").as_uri(), "SLURM_JOB_ID": "7"}
    command = (
        str(RDZVRUN),
        "--standalone",
        "--rescue",
        "--max-restarts=1",
        "train.py",
        "--name=first",
        "--driver",
        driver,
    )
    assert jobs.start("a", *command, env=env, directory=run).ends() != 0
    requeue = jobs.start("b", *command, env=env | {"SLURM_RESTART_COUNT": "1"}, directory=run)
    assert requeue.ends() == 0
    assert "resuming from" in requeue.text()
    assert [path.name for path in (run / "curves").iterdir()] == ["first"]
    assert [path.name for path in run.glob("wandb/offline-run-*/*.wandb")] == ["run-first.wandb"] * 3
    output = subprocess.check_output([sys.executable, "-c", READ], cwd=run, env=jobs.environment("c", env))
    first = int(driver == "transformers")
    for curve in json.loads(output):
        assert [step for step, _ in curve] == list(range(first, first + 12)), "each step has one value"


def test_each_recipe_of_the_page_is_a_part_of_the_example():
    page = (ROOT / "docs/frameworks/wandb-and-tensorboard.md").read_text()
    source = (ROOT / "examples/frameworks/curves.py").read_text()
    rows = re.findall(r"^\| (?:TensorBoard|wandb|MLflow) \|.*", page, re.MULTILINE)
    calls = [call for row in rows for call in re.findall("`(.*?)`", row)]
    naming = re.search(r"```py\n(.*?)```", page, re.DOTALL)[1].splitlines()
    assert len(calls) == 9
    assert [text for text in (*calls, *naming) if text not in source.replace("loss.item()", "loss")] == []
