"""The daemon's configuration and its log."""

import io
import json
import logging
import os
import re
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvousd import logging_setup
from rendezvousd.config.load import OPTIONS, Address, Config, ConfigError, EtcdOptions, load, parser
from rendezvousd.config.options import WORKER_VARIABLES, Option
from rendezvousd.core.settings import Limits, Timing
from tests.support.paths import ROOT

pytestmark = pytest.mark.smoke

REFERENCE = ROOT / "deploy" / "rendezvousd.toml"


def refusal(argv: list[str], environ: dict[str, str] | None = None) -> str:
    with pytest.raises(ConfigError) as caught:
        load(argv, environ or {})
    text = str(caught.value)
    assert "\n" not in text
    return text


def in_file(tmp_path: Path, text: str) -> list[str]:
    path = tmp_path / "rendezvousd.toml"
    path.write_text(text)
    return ["--config", str(path)]


def test_without_options_the_defaults_apply() -> None:
    assert load([], {}) == Config()
    assert load([], {}).addresses == (Address("127.0.0.1", 29400),), "only this machine can connect"
    for open_ in (["--insecure"], [f"--token-file={__file__}"]):
        assert load(open_, {}).addresses == (Address("::", 29400),)
    assert load([], {"RENDEZVOUSD_TOKEN": "x"}).addresses == (Address("::", 29400),)


def test_other_machines_are_let_in_on_purpose_only(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--listen=0\.0\.0\.0:1: every process .* all jobs; add --secure"):
        load(["--listen=0.0.0.0:1"], {})
    with pytest.raises(ConfigError, match="exclude each other"):
        load(["--secure", "--insecure"], {})
    state = {"XDG_STATE_HOME": str(tmp_path)}
    config = load(["--secure"], state)
    made = Path(config.token_file)
    assert (made.stat().st_mode & 0o777, config.addresses) == (0o600, (Address("::", 29400),))
    before = made.read_text()
    assert load(["--secure"], state).token_file == str(made)
    assert made.read_text() == before, "the clients' token stays valid"


def test_every_setting_has_exactly_one_option() -> None:
    settings = {("timing", name) for name in Timing.__struct_fields__}
    settings |= {("limits", name) for name in Limits.__struct_fields__}
    settings |= {("etcd", field.name) for field in fields(EtcdOptions)}
    own = {("", f.name) for f in fields(Config)} - {
        ("", name) for name in ("timing", "limits", "etcd", "token", "warnings", "account_s", "is_pinned")
    }
    options = [(option.part, option.field) for option in OPTIONS]
    assert sorted(options) == sorted(settings | own)


def test_the_reference_file_has_every_setting_with_its_default() -> None:
    assert load(["--config", str(REFERENCE)], {}) == Config()
    lines = REFERENCE.read_text().splitlines()
    # a setting that is absent by default is an example: "#name = value"
    keys = [found[1] for line in lines if (found := re.match(r"#?([a-z-]+) = ", line))]
    assert keys == [option.name for option in OPTIONS if option.in_file]


def test_a_flag_overrides_a_variable_and_both_override_the_file(tmp_path: Path) -> None:
    file = in_file(
        tmp_path,
        "insecure = true\nlast-call-timeout = 1\nreconnect-grace = 1.5\nheartbeat = 2\nlisten = ['a:1', 'b:2']\n",
    )
    found = load(
        [*file, "--last-call-timeout=3", "--listen", "c:3"],
        {"RENDEZVOUSD_LAST_CALL_TIMEOUT": "2", "RENDEZVOUSD_RECONNECT_GRACE": "2.5"},
    )
    assert (found.timing.last_call_s, found.timing.grace_s, found.timing.heartbeat_s) == (3.0, 2.5, 2.0)
    assert found.listen == (Address("c", 3),)
    assert load(file, {}).listen == (Address("a", 1), Address("b", 2))
    assert load(["--insecure"], {"RENDEZVOUSD_LISTEN": "a:1, [::1]:0"}).listen == (Address("a", 1), Address("::1", 0))


def test_values_are_read_as_people_type_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    lines = ['log-level = "INFO"', 'backend = "Folder"', 'folder = "~/state"', 'event-log = "~/events.json"']
    lines += ['join-timeout = "10min"', 'heartbeat = "1.5"', 'ended-job-ttl = "1.5 H"', 'recovery = "0.25s"']
    config = load(in_file(tmp_path, "\n".join(lines)), {})
    assert (config.log_level, config.backend) == ("info", "folder")
    assert (config.folder, config.event_log) == ("/home/me/state", "/home/me/events.json")
    timing = config.timing
    assert (timing.join_s, timing.heartbeat_s, timing.ended_job_ttl_s, timing.recovery_s) == (600, 1.5, 5400, 0.25)
    etcd = ["--backend=etcd", "--etcd-endpoints=e:1", "--leader-ttl=1m", "--etcd-user=Root"]
    options = load([*etcd, f"--etcd-password-file={__file__}"], {}).etcd
    assert (options.leader_ttl_s, options.user) == (60, "Root")


def test_a_variable_may_name_the_file(tmp_path: Path) -> None:
    path = in_file(tmp_path, "max-jobs = 7")[1]
    assert load([], {"RENDEZVOUSD_CONFIG": path}).limits.jobs == 7
    other = tmp_path / "other.toml"
    other.write_text("max-jobs = 8")
    assert load(["--config", str(other)], {"RENDEZVOUSD_CONFIG": path}).limits.jobs == 8


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[::]:29400", Address("::", 29400)),
        ("0.0.0.0:0", Address("0.0.0.0", 0)),
        ("head", Address("head", 29400)),
        ("[fe80::1]", Address("fe80::1", 29400)),
        ("head.example.org:65535", Address("head.example.org", 65535)),
    ],
)
def test_an_address_to_listen_on(text: str, expected: Address) -> None:
    assert load(["--insecure", f"--listen={text}"], {}).listen == (expected,)


@pytest.mark.parametrize(
    "text",
    ["head:", "head:65536", "head:abc", ":29400", "::1", "[::1", "[1:2]:3", "http://h:1", "1.2.3.400:5", "", "a b:1"],
)
def test_an_address_that_cannot_be_listened_on(text: str) -> None:
    assert f"--listen={text}: expected" in refusal([f"--listen={text}"])


@pytest.mark.parametrize(
    ("flag", "value"),
    [
        ("--heartbeat", "abc"),
        ("--heartbeat", "0.01"),
        ("--heartbeat", "nan"),
        ("--last-call-timeout", "-1"),
        ("--last-call-timeout", "inf"),
        ("--lease-intervals", "1"),
        ("--lease-intervals", "2.5"),
        ("--max-jobs", "0"),
        ("--max-jobs", "1_000"),
        ("--max-message-bytes", "1"),
        ("--log-level", "loud"),
        ("--log-format", "xml"),
        ("--backend", "redis"),
        ("--ready-fd", "987654"),
        ("--ready-fd", "x"),
    ],
)
def test_a_bad_value_is_named(flag: str, value: str) -> None:
    assert f"{flag}={value}: expected" in refusal([flag, value])
    variable = "RENDEZVOUSD_" + flag[2:].upper().replace("-", "_")
    assert f"{variable}={value}: expected" in refusal([], {variable: value})


def test_etcd_options_are_complete_or_refused(tmp_path: Path) -> None:
    found = load(["--backend=etcd", "--etcd-endpoints=a:1,b:2", "--etcd-endpoints", "c:3"], {})
    assert found.etcd.endpoints == ("a:1", "b:2", "c:3")
    secret = tmp_path / "secret"
    secret.write_text("s")
    with_etcd = ["--backend=etcd", "--etcd-endpoints=a:1"]
    for argv, word in (
        (["--backend=etcd"], "--etcd-endpoints"),
        (["--etcd-prefix=/x"], "--backend=etcd"),
        ([*with_etcd, "--etcd-endpoints=http://a:1"], "http://a:1"),
        ([*with_etcd, f"--etcd-cert={secret}"], "--etcd-key"),
        ([*with_etcd, "--etcd-user=u"], "--etcd-password-file"),
        ([*with_etcd, "--etcd-ca=/no/such/file"], "/no/such/file"),
    ):
        assert word in refusal(argv)


def test_an_open_descriptor_is_accepted() -> None:
    read_end, write_end = os.pipe()
    try:
        assert load([f"--ready-fd={write_end}"], {}).ready_fd == write_end
    finally:
        os.close(read_end)
        os.close(write_end)


@pytest.mark.parametrize(
    ("argv", "expected_text"),
    [
        (["--last-cal-timeout=3"], "unknown option --last-cal-timeout: did you mean --last-call-timeout?"),
        (["--last-call-timeou", "3"], "unknown option --last-call-timeou: did you mean --last-call-timeout?"),
        (["--quiesce=3"], "unknown option --quiesce: see rendezvousd --help"),
        (["serve"], "unexpected argument serve"),
        (["--last-call-timeout"], "--last-call-timeout"),
        (["--last-call-timeout=40"], "--last-call-timeout=40 is more than last-call-max=30 (the default)"),
        (["--growth-delay-max=1"], "growth-delay=5 (the default) is more than --growth-delay-max=1"),
        (["--cooldown=61"], "cooldown-max=60"),
        (["--recovery=61"], "--recovery=61 is more than recovery-max=60 (the default)"),
        (["--heartbeat=604800"], "--heartbeat=604800 and lease-intervals=5 (the default): a silent node would"),
        (["--lease-intervals=604801"], "heartbeat=1 (the default) and --lease-intervals=604801"),
        (["--growth-backoff-window=601"], "growth-backoff-reset=600"),
        (["--max-message-bytes=65536"], "max-store-value-bytes=524288"),
        (["--max-failures-per-node=1024"], "--max-failures-per-node=1024"),
        (["--config", "/no/such/file"], "/no/such/file: No such file"),
    ],
)
def test_options_that_contradict_each_other_are_refused(argv: list[str], expected_text: str) -> None:
    assert expected_text in refusal(argv)


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("last-cal-timeout = 3", "unknown key last-cal-timeout: did you mean last-call-timeout?"),
        ("last_call_max = 3", "unknown key last_call_max: did you mean last-call-max?"),
        ("ready-fd = 1", "unknown key ready-fd"),
        ("config = 'a'", "unknown key config"),
        ("[timing]\nsettle = 3", "unknown key timing"),
        ("last-call-timeout = true", "last-call-timeout = True: expected seconds, or a duration"),
        ("last-call-timeout = '3 weeks'", "'3 weeks' has an unknown unit: expected ms, s, min, h or d"),
        ("last-call-timeout = '1,5'", "last-call-timeout=1,5: expected seconds from 0 to"),
        ("join-timeout = '100d'", "join-timeout=100d: expected seconds from 1 to"),
        ("max-jobs = '3'", "max-jobs = '3': expected a number"),
        ("max-jobs = true", "max-jobs = True: expected a number"),
        ("max-jobs = 1.5", "max-jobs=1.5: expected a whole number"),
        ("log-level = 3", "log-level = 3: expected a text"),
        ("listen = []", "listen = []: expected at least one"),
        ("listen = [1]", "listen = 1: expected texts"),
        ("last-call-timeout = nan", "last-call-timeout=nan: expected seconds"),
        ("last-call-timeout =", "is not TOML"),
    ],
)
def test_a_bad_file_is_refused_by_name(tmp_path: Path, text: str, expected_text: str) -> None:
    found = refusal(in_file(tmp_path, text))
    assert "rendezvousd.toml" in found
    assert expected_text in found


def test_unknown_variables_are_errors_except_those_of_other_programs() -> None:
    assert "unknown variable RENDEZVOUSD_LAST_CAL_TIMEOUT: did you mean RENDEZVOUSD_LAST_CALL_TIMEOUT?" in refusal(
        [], {"RENDEZVOUSD_LAST_CAL_TIMEOUT": "3"}
    )
    workers = dict.fromkeys(WORKER_VARIABLES, "x")
    kubernetes = {
        "RENDEZVOUSD_SERVICE_HOST": "10.0.0.1",
        "RENDEZVOUSD_SERVICE_PORT_GRPC": "29400",
        "RENDEZVOUSD_PORT": "tcp://10.0.0.1:29400",
        "RENDEZVOUSD_PORT_29400_TCP_ADDR": "10.0.0.1",
        "RENDEZVOUSD_HEAD_SERVICE_HOST": "10.0.0.1",
    }
    assert load([], {**workers, **kubernetes, "RENDEZVOUSD_LAST_CALL_TIMEOUT": "", "PATH": "/bin"}) == Config()


def test_the_help_fits_a_terminal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    with pytest.raises(SystemExit):
        load(["--help"], {})
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines()[:-1])) <= 80  # the last line has a path
    assert out.index("--etcd-endpoints") < out.index("--heartbeat")


@pytest.mark.parametrize("flag", ["--help", "--version"])
def test_help_and_version_end_the_program(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        load([flag], {})
    assert caught.value.code == 0
    out = capsys.readouterr().out
    assert "rendezvousd" in out
    assert flag == "--version" or all((option.flag in out) != option.internal for option in OPTIONS)


def test_the_help_begins_with_examples_that_load() -> None:
    top = parser().format_help().partition("\noptions:")[0].replace("\\\n", "")
    examples = [line.split()[1:] for line in top.splitlines() if line.startswith("  rendezvousd")]
    assert examples[0] == ["--secure"]
    assert [parser().parse_known_args(example)[1] for example in examples] == [[], [], []]


def test_options_that_the_help_omits_still_work() -> None:
    config = load(["--only-job=job", "--hosted-by=a", "--share-port", "--first-round-delay=3"], {})
    assert (config.only_job, config.hosted_by, config.share_port) == ("job", "a", True)
    assert config.limits.first_round_delay_s == 3


@given(st.sampled_from([option for option in OPTIONS if option.name != "ready-fd"]), st.text(max_size=12))
def test_any_text_is_accepted_or_refused_in_one_line(option: Option, text: str) -> None:
    refused = None
    try:
        load([f"{option.flag}={text}"], {})
    except ConfigError as error:
        refused = str(error)
    assert refused is None or (option.name in refused and len(refused.splitlines()) == 1)


# ------------------------------------------------------------------------------------------------ the log


@pytest.fixture
def restored_logging() -> Iterator[None]:
    before = logging.root.handlers[:]
    yield
    logging.root.handlers[:] = before


@pytest.mark.usefixtures("restored_logging")
def test_the_log_has_one_event_on_each_line_with_its_facts() -> None:
    stream = io.StringIO()
    logging_setup.setup("info", "text", io.StringIO())
    logging_setup.setup("info", "text", stream)
    log = logging.getLogger("rendezvousd.engine")
    log.info("round formed", extra={"run_id": "my job", "round": 3, "note": ""})
    log.debug("not shown")
    logging.getLogger("asyncio").info("not shown either")
    line = stream.getvalue()
    assert line.endswith('Z info engine: round formed run_id="my job" round=3 note=""\n')
    assert line[:4].isdigit()
    assert line.count("\n") == 1


@pytest.mark.usefixtures("restored_logging")
def test_json_lines_have_the_same_facts() -> None:
    stream = io.StringIO()
    logging_setup.setup("debug", "json", stream)
    logging.getLogger("rendezvousd").debug("told %d", 5, extra={"run_id": "a\nb", "level": "mine"})
    line = stream.getvalue()
    assert line.count("\n") == 1
    event = json.loads(line)
    assert (event["level"], event["event"], event["run_id"]) == ("debug", "told 5", "a\nb")
    assert list(event)[:4] == ["time", "level", "logger", "event"]


@given(st.text(max_size=30), st.text(max_size=30))
def test_no_external_text_breaks_a_line(message: str, run_id: str) -> None:
    record = logging.makeLogRecord({"name": "x", "msg": message, "levelname": "INFO", "run_id": run_id})
    for formatter in (logging_setup.TextFormatter(), logging_setup.JsonFormatter()):
        assert len(formatter.format(record).splitlines()) == 1


def test_a_traceback_follows_its_line() -> None:
    try:
        int("boom")
    except ValueError:
        record = logging.LogRecord("rendezvousd", logging.ERROR, __file__, 1, "a bug", None, sys.exc_info())
    text = logging_setup.TextFormatter().format(record).splitlines()
    assert text[0].endswith("error rendezvousd: a bug")
    assert text[-1].startswith("    ValueError: ")
    assert "ValueError: " in json.loads(logging_setup.JsonFormatter().format(record))["traceback"]
