"""The file of a report, and the command in it."""

import asyncio
import os
import shlex
import time
from dataclasses import replace

import pytest

from rdzv.node.agent.facts import DaemonAway
from rdzv.node.agent.orders import Exit
from rdzv.node.cli.options import parse
from rdzv.node.launcher.report import files, summary
from rdzv.node.launcher.report.reporter import ReportWriter
from tests.node.unit.agent.rescuing_node import armed

OPTIONS = parse(["--no-python", "true"], {"PATH": os.environ["PATH"]})


@pytest.mark.parametrize("given", [[], ["--rescue-from=/old"], ["--rescue_from", "/old"]])
def test_the_command_has_the_hint_of_the_console_in_place_of_an_earlier_one(given):
    place = "/it's a; $(place)"
    options = replace(OPTIONS, rescue=True, rescue_from="/old" if given else "")
    rest = ["--rescue", "train.py", "--rescue-from=its own"]
    section = summary.how_to_continue(options, [*given, *rest], [f"go on with --rescue-from={shlex.quote(place)}; ok"])
    assert shlex.split(section.command) == ["rdzvrun", f"--rescue-from={place}", *rest]


def test_the_state_folder_keeps_the_newest_reports_and_stands_in_for_a_broken_log_dir(tmp_path):
    environ = {"XDG_STATE_HOME": str(tmp_path)}
    (tmp_path / "file").touch()
    paths = []
    for number in range(files.KEPT_MAX + 3):
        paths.append(files.save(files.name_of("../job", str(number)), b"", str(tmp_path / "file"), environ))
        os.utime(paths[-1], (number, number))
    assert set((tmp_path / "rendezvousd" / "reports").iterdir()) == set(paths[3:])


@pytest.mark.parametrize(("uptime_s", "count"), [(10, 0), (301, 1)])
def test_a_long_job_that_has_lost_its_daemon_leaves_a_private_summary(tmp_path, uptime_s, count):
    sim = armed(rescue=True)
    sim.receive(DaemonAway(text="refused"))
    end = Exit(code=91, text="no daemon at <head> for made-up-bare")
    options = replace(OPTIONS, log_dir=str(tmp_path))
    argv = ["train.py", "--token=made-up"]
    reporter = ReportWriter(options, {"MY_SECRET": "made-up-bare"}, argv, time.monotonic() - uptime_s)
    asyncio.run(reporter.claim(sim.agent, end, None))
    lines = asyncio.run(reporter.write(sim.agent, end, []))
    assert lines == [f"report: {path}" for path in tmp_path.iterdir()]
    assert len(lines) == count
    for path in tmp_path.iterdir():
        assert path.stat().st_mode & 0o777 == 0o600
        assert "no daemon at &lt;head&gt; for [removed]" in path.read_text()
        assert "rdzvrun train.py --token=[removed]" in path.read_text()
        assert "put your own values in the place of [removed]" in path.read_text()
