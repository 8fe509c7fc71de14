"""What a person finds at the daemon after a job has failed, with real launchers."""

import json

import pytest

from tests.support.e2e.harness import ALL_AT_FIRST, until
from tests.support.wire.ctl import Rdzvctl

pytestmark = pytest.mark.torch(False)

FAILS = """
import os, sys, time
if os.environ["RANK"] == "0":
    print("rank 0 is well", flush=True)
    time.sleep(1000)
print("opening part 17 with", os.environ["HF_TOKEN"], flush=True)
raise OSError(os.environ["HF_TOKEN"] + ": the archive ends too early")
"""


def test_the_lines_of_the_failed_rank_outlive_the_daemon_and_are_for_operators(jobs, monkeypatch):
    script, tokens, events = (jobs.directory / name for name in ("fails.py", "tokens", "events"))
    script.write_text(FAILS)
    secrets = {role: role * 4 for role in ("node", "reader", "operator")}
    tokens.write_text("".join(f"{role}:{role}:*:{secret}\n" for role, secret in secrets.items()))
    options = f"--token-file={tokens}", f"--on-event=cat >>{events}"
    served = jobs.daemon(*options)
    env = {"HF_TOKEN": "made-up-secret-0", "RENDEZVOUSD_TOKEN": secrets["node"]}
    assert jobs.launch("a", nproc=2, env=env, worker=[str(script)]).ends() == 1
    until(lambda: events.exists() and events.read_text(), "the command has run")
    served.process.terminate()
    served.process.wait()
    rdzvctl = Rdzvctl(jobs.daemon(*options, listen=served.endpoint).endpoint)

    monkeypatch.setenv("RENDEZVOUSD_TOKEN", secrets["operator"])
    lines = rdzvctl.run("logs", "job").out.splitlines()
    assert lines[0] == "[a:1 round 1] opening part 17 with [removed]"
    assert lines[-1] == "[a:1 round 1] OSError: [removed]: the archive ends too early"
    assert rdzvctl.run("logs", "job", "--rank=0").code != 0
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", secrets["reader"])
    refused = rdzvctl.run("logs", "job")
    assert (refused.code, refused.out) == (1, "")
    (event,) = map(json.loads, events.read_text().splitlines())
    assert (event["kind"], event["exit_code"], event["text"].rpartition("OSError: ")[2]) == (
        "end",
        1,
        "[removed]: the archive ends too early",
    )


def test_the_daemon_reports_the_death_of_the_last_node(jobs):
    events = jobs.directory / "events"
    jobs.daemon(f'--on-event=echo "$RENDEZVOUSD_EVENT_KIND $RENDEZVOUSD_EVENT_EXIT_CODE" >>{events}')
    node = jobs.launch("a", conf={"join_timeout": "2"})
    jobs.world(1)
    node.kill()
    until(lambda: events.exists() and "end" in events.read_text(), "the job has ended")
    assert events.read_text().splitlines() == ["lost-host ", "end 91"]


BAD_DATA = """
import os, time, torch
optimizer = torch.optim.Adam([weight := torch.nn.Parameter(torch.ones(1))])
for step in range(1, 25):
    weight.sum().backward()
    optimizer.step()
if int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1:
    raise OSError("part 25 ends too early")
time.sleep(1000)
"""


@pytest.mark.slow
@pytest.mark.torch(True)
def test_bad_data_of_a_plain_script_is_named_with_its_step(jobs):
    script = jobs.directory / "bad_data.py"
    script.write_text(BAD_DATA)
    jobs.daemon()
    nodes = [jobs.launch(name, "1:2", restarts=3, conf=ALL_AT_FIRST, worker=[str(script)]) for name in "ab"]
    for node in nodes:
        assert node.ends() == 1
        assert node.printed(r"the same error has come at step 25 in rounds .*no host is the cause: OSError")
