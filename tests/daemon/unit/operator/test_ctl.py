"""The commands of rdzvctl, as far as they need no daemon."""

from __future__ import annotations

import json
import re
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from rdzv.net.endpoints import Endpoint, parse_endpoint
from rdzv.operator import follow, records
from rdzv.operator.client import Answer, no_leader
from rdzv.operator.command_line import parse, parser
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer, fitted
from rdzv.operator.topics import CAUSES, REMEDIES, Heading, remedy
from rdzv.rescue.saved.listing import Rescue
from rendezvousd.common.durations import age_text, duration, fine_duration
from rendezvousd.common.values import parse_duration
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.paths import ROOT

SCHEMA = ROOT / "docs/rdzvctl.schema.json"


def schema() -> str:
    """Return the schema of `-o json`, as it is in docs/. To renew the file: python -m
    tests.daemon.unit.operator.test_ctl"""
    documents = records.DOCUMENTS | {"rescues list": list[Rescue]}
    kinds = list(documents.values())
    found, definitions = msgspec.json.schema_components(kinds, ref_template="#/$defs/{name}")
    commands = dict(zip(documents, found, strict=True))
    text = {"$schema": "https://json-schema.org/draft/2020-12/schema", "properties": commands, "$defs": definitions}
    return json.dumps(text, indent=2) + "\n"


def test_the_schema_of_json_output_is_documented() -> None:
    assert SCHEMA.read_text() == schema(), "run: python -m tests.daemon.unit.operator.test_ctl"


def test_each_answer_has_a_section_in_the_manual() -> None:
    headings = re.findall(r"^## (.+)$", (ROOT / "docs/troubleshooting/job-does-not-train.md").read_text(), re.MULTILINE)
    assert {heading.lower().replace(" ", "-") for heading in headings} == set(Heading)


def test_each_cause_of_a_break_has_a_section_and_a_remedy() -> None:
    assert set(CAUSES) == set(records.CAUSES.values())
    assert set(CAUSES.values()) <= REMEDIES.keys()
    manual = (ROOT / "docs/troubleshooting/job-does-not-train.md").read_text()
    assert [kind for kind in CAUSES if f"`{kind}`" not in manual] == []


@pytest.mark.parametrize("topic", [topic for topic, text in REMEDIES.items() if "{job}" in text])
def test_a_run_id_in_a_remedy_is_quoted_for_the_shell(topic: Heading) -> None:
    text = remedy(topic, job="$(touch x) y", node="n")
    assert text.count("'$(touch x) y'") == REMEDIES[topic].count("{job}")


def test_each_exit_code_is_documented() -> None:
    table = re.findall(r"^\| (\d) \|", (ROOT / "docs/reference/rdzvctl.md").read_text(), re.MULTILINE)
    assert table == [str(int(code)) for code in ExitCode]


@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        (["stats"], "unknown command 'stats': did you mean status?"),
        (["wait", "job", "--for=done"], "'done': expected running, succeeded, failed or round=N"),
        (["events", "--since=5y"], "'5y' has an unknown unit: expected ms, s, min, h or d"),
        (["jobs", "--endpoint=http://head"], "--endpoint: 'http://head' is a URL or a path"),
        ([], "the following arguments are required: COMMAND"),
    ],
)
def test_a_wrong_command_is_explained_in_one_line(arguments: list[str], wanted: str) -> None:
    with pytest.raises(CtlError) as caught:
        parse(arguments, {})
    assert caught.value.code is ExitCode.USAGE
    assert wanted in caught.value.text
    assert "\n" not in caught.value.text


def test_the_endpoint_comes_from_the_option_or_a_variable() -> None:
    variables = {"RENDEZVOUSD_ENDPOINT": "one", "PET_RDZV_ENDPOINT": "two:1"}
    cases = [
        (["--endpoint=three,four:5", "jobs"], variables, ["three:29400", "four:5"]),
        (["jobs", "--endpoint=three"], variables, ["three:29400"]),
        (["jobs"], variables, ["one:29400"]),
        (["jobs"], {"PET_RDZV_ENDPOINT": "two:1"}, ["two:1"]),
        (["jobs"], {}, ["localhost:29400"]),
    ]
    for arguments, environ, wanted in cases:
        assert [str(endpoint) for endpoint in parse(arguments, environ).endpoints] == wanted


COMMANDS = next(it.choices for it in parser()._actions if it.dest == "command")


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_the_shell_completes_commands_and_names(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parse(["--print-completion", shell], {})
    assert caught.value.code in (0, None)
    script = capsys.readouterr().out
    assert all(command in script for command in COMMANDS)
    assert "_rdzvctl_jobs" in script


@pytest.mark.parametrize("command", COMMANDS)
def test_each_command_names_a_function(command: str) -> None:
    package = "rdzv.rescue.saved" if command == "rescues" else "rdzv.operator"
    assert callable(resolve_name(f"{package}.{COMMANDS[command].get_default('run')}"))


def test_a_table_fits_a_terminal_of_80_columns() -> None:
    columns = ["JOB", "STATE", "NODES", "EXPLANATION"]
    rows = [
        ["llama-70b", "waiting", "31/32-64", "31 of 32 nodes joined, 562 s left; " * 4],
        ["x" * 70, "running", "1/1", ""],
    ]
    for shown in (rows[:1], rows):
        lines = ["  ".join(cells) for cells in fitted(columns, shown, 80)]
        assert {len(line) for line in lines} == {80}
    first = "  ".join([*fitted(columns, rows[:1], 80)][1])
    assert first.startswith("llama-70b  waiting  31/32-64  31 of 32 nodes joined, 562 s left")


def test_a_leader_that_only_other_hosts_reach_is_named() -> None:
    standby = Answer(Endpoint("head-1", 29400), pb.DaemonView(leader="10.0.0.7:29400", explain="stands by"))
    leader = Answer(Endpoint("10.0.0.7", 29400), None, "no answer in time")
    text = no_leader([standby, leader])
    assert text == "the daemon at 10.0.0.7:29400 leads, and cannot be reached from here: no answer in time"


def test_durations() -> None:
    shown = [duration(seconds) for seconds in (0.42, 45, 250, 11520, 7200, 190000)]
    assert shown == ["0.4 s", "45 s", "4 min", "3 h 12 min", "2 h", "2 d 4 h"]
    assert [age_text(seconds) for seconds in (-1, 119, 5400, 11520, 259200)] == [
        "0 s",
        "119 s",
        "90 min",
        "3 h",
        "3 days",
    ]
    assert [fine_duration(seconds) for seconds in (0.0125, 1.25, 300)] == ["12.5 ms", "1.25 s", "300.00 s"]
    assert [parse_duration(text) for text in ("90", "90s", "1.5 min", "2h", "1d")] == [90, 90, 90, 7200, 86400]
    for text in ("", "s", "-1", "nan", "inf", "1 week"):
        with pytest.raises(ValueError, match=f"'{text}'"):
            parse_duration(text)


def test_a_text_of_another_job_does_not_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    evil, shown = "rank 0 \x1b[2J\x07\nas before\u202e", "rank 0 \\x1b[2J\\x07\\nas before\\u202e"
    for form in ("table", "name"):
        Printer(form).records([], columns=["NODE"], rows=[[evil]])
    Printer("table").line("12:00:00", evil)
    assert capsys.readouterr().out == f"NODE\n{shown}\n{shown}\n12:00:00  {shown}\n"
    Printer("table").text(evil)  # tracebacks have several lines
    assert capsys.readouterr().out == shown.replace("\\n", "\n") + "\n"
    assert CtlError(ExitCode.NOT_FOUND, evil).text == shown.replace("\\n", "\n")


def test_the_full_screen_has_no_control_characters_of_a_job(monkeypatch: pytest.MonkeyPatch) -> None:
    from rich.console import Console

    evil = "\x1b[2J"
    event = pb.JobEvent(run_id="a", text=evil)
    monkeypatch.setattr(follow, "read_events", lambda *_: [records.event(event)])
    view = pb.JobView(run_id=f"a{evil}", explain=evil, nodes=[pb.NodeView(node_name=evil, address=evil)])
    client: Any = SimpleNamespace(daemon=pb.DaemonView)
    console = Console(width=150, height=40, markup=False, color_system=None)
    with console.capture() as capture:
        console.print(follow._screen(client, records.job(view), console))
    assert "\\x1b[2J" in capture.get()
    assert "\x1b" not in capture.get()


if __name__ == "__main__":
    SCHEMA.write_text(schema())


@pytest.mark.parametrize(("endpoint", "is_remote"), [("head:29400", True), ("localhost:29400", False)])
def test_a_daemon_on_another_host_needs_secure(endpoint: str, is_remote: bool) -> None:
    text = no_leader([Answer(parse_endpoint(endpoint), None, "Connection refused")])
    assert ("`rendezvousd --secure`" in text) is is_remote
