"""Real launchers replace a bad host, and run the command of --on-event."""

import json

import pytest

from tests.support.e2e.harness import until

pytestmark = pytest.mark.torch(False)


@pytest.mark.smoke
def test_an_unfit_host_is_filed_and_reported_and_its_launcher_exits(jobs):
    jobs.daemon()
    events = jobs.directory / "events"
    hosts = jobs.directory / "bad-hosts"
    options = [f"--bad-hosts-file={hosts}", f'--on-event=cat >>{events}; [ "$RENDEZVOUSD_EVENT_KIND" = end ]']
    conf = {"join_timeout": "16"}
    sound = jobs.launch("a", "1:2", options=options, conf=conf)
    jobs.world(1)
    options = [*options, "--health-command=echo no fan; false"]
    unfit = jobs.launch("b", "1:2", options=options, conf=conf, env={"SLURMD_NODENAME": "gpu17"})
    assert unfit.ends() == 91
    until(events.exists, "the command has run")
    sound.prints(r"--on-event exited with code 1 \(event bad-host\)")
    jobs.order("finish")
    assert sound.ends() == 0
    found = [json.loads(line) for line in events.read_text().splitlines()]
    assert [(event["kind"], event["host"], event["exit_code"]) for event in found] == [
        ("bad-host", "gpu17", None),
        ("end", "", 0),
    ]
    (line,) = hosts.read_text().splitlines()[1:]
    assert line.startswith("gpu17 ")
    assert line.endswith("no fan")
