"""A person finds the step of a job on two nodes, and continues it with other settings."""

import json
import subprocess

import pytest

from rendezvousd.http import shown
from tests.support.e2e.harness import RDZVRUN

SCRIPT = """
import os, sys, time, torch, rdzv
os.chdir(os.path.dirname(__file__))
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), float(sys.argv[1]), momentum=float(sys.argv[2]))
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(12)):
    if "EXPORT" in os.environ:
        torch.save(model.module.state_dict(), os.environ["EXPORT"] + os.environ["RANK"])
        sys.exit()
    model(torch.ones(4)).sum().backward()
    if step == int(os.environ.get("FAILS_AT", -1)):
        time.sleep(1)  # for the copy of the last step
        raise ValueError
    optimizer.step()
    print("step", step, "rate", optimizer.param_groups[0]["lr"], flush=True)
torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_the_daemon_names_a_step_that_outlives_a_look_a_refusal_and_a_requeued_branch(jobs):
    def run(name, *options, arguments=("0.1", "0.9"), **env):
        options = ("--rescue", f"--rescue-dir={kept}", *options)
        worker = (str(script), *arguments)
        nodes = [jobs.launch(node, "2", run_id=name, options=options, worker=worker, env=env) for node in "ab"]
        return {node.ends() for node in nodes}, "".join(node.text() for node in nodes)

    def rdzvctl(*words):
        command = [RDZVRUN.with_name("rdzvctl"), f"--endpoint={daemon.endpoint}", *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    kept = jobs.directory / "kept"
    event = jobs.directory / "event"
    script = jobs.directory / "train.py"
    script.write_text(SCRIPT)
    daemon = jobs.daemon()
    assert run("first", f"--on-event=cat >{event}", FAILS_AT="4")[0] == {1}
    (row,) = json.loads(rdzvctl("rescues", "list", kept, "-o", "json"))
    named = f"--rescue-from={row['path']}"
    for text in (rdzvctl("why", "first"), shown.job(jobs.job("first"))["toContinue"], event.read_text()):
        assert named in text

    assert run("look", named, EXPORT="own")[0] == {0}
    assert (jobs.directory / "own0").exists()
    new = (named, "--rescue-settings=new")
    codes, text = run("refused", *new, arguments=("0.1", "0.5"))
    assert codes == {2}
    assert "cannot change optimizer.momentum from 0.9 to 0.5" in text

    requeued = {"arguments": ("0.05", "0.9"), "RENDEZVOUSD_LINEAGE": "halved"}
    assert "optimizer.lr from 0.1 to 0.05" in run("halved", *new, FAILS_AT="8", **requeued)[1]
    codes, text = run("requeue", *new, **requeued)
    assert codes == {0}
    assert "step 11 rate 0.05" in text
    assert "step 5 rate" not in text
    assert "not used" not in text
    assert [left["step"] for left in json.loads(rdzvctl("rescues", "list", kept, "-o", "json"))] == [row["step"]]
