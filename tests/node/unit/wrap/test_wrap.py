"""The decisions of --wrap: the launcher's command line, the exit code, and what is refused."""

from __future__ import annotations

import argparse
import io
import os
import shlex
import signal
import sys
from dataclasses import replace

import pytest
from torch.distributed import run

from rdzv.bare.wrapped import stand_ins, variables
from rdzv.node.cli.arguments import UsageError, read
from rdzv.node.cli.options import parse
from rdzv.node.launcher.worker_env import worker_argv, worker_environment, zygote_plan
from rdzv.node.wrap import link
from rdzv.node.wrap.course import WrapProgress, outcome, refusal
from rdzv.node.wrap.settings import settings_of
from rdzv.node.wrap.translation import ForeignLaunch, python_exec, translate
from tests.support.examples import SEAT

DEEPSPEED = {
    "nnodes": 2,
    "nproc_per_node": 4,
    "node_rank": 0,
    "master_addr": "a",
    "master_port": 29500,
    "module": False,
    "no_python": False,
    "no_local_rank": False,
    "save_pid": 0,
    "enable_each_rank_log": "None",
    "bind_cores_to_rank": False,
    "bind_core_list": None,
    "log_level": "info",
    "quiet": False,
}


def settings(line: str, **environ: str):
    environ = {"PATH": os.environ["PATH"], **environ}
    return settings_of(read(shlex.split(line), environ), environ)


def of_torch(monkeypatch: pytest.MonkeyPatch, args: argparse.Namespace) -> ForeignLaunch:
    """Return the request that the stand-in makes of these arguments."""
    requests = []

    def launch(_, request, script, __):
        requests.append(ForeignLaunch(**request, python="", script=script[0], args=tuple(script[1:])))
        return 0, 0

    monkeypatch.setattr(stand_ins, "launch", launch)
    stand_ins.torch_run(run, "", args)
    return requests[0]


def of_deepspeed(*args: str, **values: object) -> ForeignLaunch:
    return ForeignLaunch(
        launcher="deepspeed", values=DEEPSPEED | values, defaults={}, python="/p", script="t.py", args=args
    )


@pytest.mark.parametrize(
    ("theirs", "ours", "expected"),
    [
        ("", "", ""),
        ("--max_restarts 0 --start-method fork --monitor-interval 5", "--rescue", "--rescue"),
        ("--max-restarts 1 --nproc_per_node 2 -m", "--max-restarts=3", "--nproc-per-node=2 --module --max-restarts=3"),
        ("--nnodes 2 --master_addr a", "", "--nnodes=2 --master-addr=a --node-rank=0 --master-port=29500"),
        ("--nnodes 2 --rdzv_endpoint a:1 --node_rank 0", "", "--nnodes=2 --rdzv-endpoint=a:1 --node-rank=0"),
        ("--nnodes 2 --rdzv_backend c10d", "", "--nnodes=2 --rdzv-backend=c10d"),
        ("--nnodes 2 --master_addr a", "--rdzv-endpoint=b", "--nnodes=2 --node-rank=0 --rdzv-endpoint=b"),
        ("--rdzv_endpoint a", "--master-addr=b", "--master-addr=b"),
        ("--standalone", "--nnodes=1:2 --rdzv-endpoint=b", "--nnodes=1:2 --rdzv-endpoint=b"),
        ("--standalone", "--rdzv-endpoint=b", "--standalone --rdzv-endpoint=b"),
        ("--rdzv_conf timeout=9,lease=4", "--rdzv-conf=lease=8", "--rdzv-conf=timeout=9,lease=8"),
    ],
)
def test_our_options_follow_those_of_torch(monkeypatch, theirs: str, ours: str, expected: str) -> None:
    request = of_torch(monkeypatch, run.parse_args([*theirs.split(), "t.py", "--nnodes", "a b"]))
    *options, end, script, first, second = translate(request, settings(f"{ours} --wrap true").options).argv
    assert sorted(options) == sorted(expected.split())
    assert [end, script, first, second] == ["--", "t.py", "--nnodes", "a b"]


def test_options_that_a_tool_adds_for_itself_are_left_out(monkeypatch) -> None:
    args = run.parse_args(["t.py"])
    args.recipe, args.duplicate_stdout_filters = "lora", ["a", "b"]
    options = translate(of_torch(monkeypatch, args), {}).options
    assert options in ({}, {"duplicate_stdout_filters": "a,b"})  # older versions of torch lack the second


def test_deepspeeds_workers_get_their_rank_and_their_arguments_as_text() -> None:
    texts = ("$local_rank", "$${local_rank}", "$$", "$local_ranks", "a 'b'")
    launch = translate(replace(of_deepspeed(*texts), script=__file__), {})
    options = parse(launch.argv, {})
    assert worker_argv(options, {}, 3)[3:] == ("--local_rank=3", *texts)
    assert (options.max_nodes, options.nproc_per_node, options.node_rank, launch.notes) == (2, 4, 0, ())
    assert "a 'b'" not in str(launch)


def test_other_options_of_deepspeed_are_translated_or_named() -> None:
    launch = translate(of_deepspeed(no_local_rank=True, enable_each_rank_log="logs", bind_cores_to_rank=True), {})
    assert (launch.args, launch.options["log_dir"], launch.options["redirects"]) == ((), "logs", "3")
    assert launch.notes == ("--bind_cores_to_rank of DeepSpeed has no effect under --wrap",)


def test_deepspeeds_variables_follow_the_round() -> None:
    job = {"run_id": "j", "role": "r", "error_file": "", "endpoint": "", "job_uid": "u", "signals_to_handle": ()}
    names = ("CROSS_RANK", "CROSS_SIZE", "LOCAL_SIZE", "OMP_NUM_THREADS")
    for as_deepspeed, expected in ((True, ["7", "8", "8", None]), (False, [None, None, None, "1"])):
        found = worker_environment({}, SEAT, 0, **job, as_deepspeed=as_deepspeed)
        assert [found.get(name) for name in names] == expected
    assert "CROSS_RANK" in zygote_plan(replace(parse([__file__], {}), replaces="deepspeed"), {}).varies


def test_workers_get_the_python_that_they_would_have_had() -> None:
    deepspeed = of_deepspeed()
    torch = replace(deepspeed, launcher="torch")
    assert python_exec(torch, "/p", {}) is None
    assert python_exec(torch, sys.executable, {}) == "/p"
    assert python_exec(torch, sys.executable, {"PYTHON_EXEC": "/q"}) is None
    assert python_exec(deepspeed, "/p", {"PYTHON_EXEC": "/q"}) == "/p"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("--wrap", "--wrap expects a command"),
        ("--wrap no-such-tool", "no such program"),
        ("--wrap 'accelerate launch'", "without quotes"),
        ("--wrap A=1 true", "set variables before rdzvrun"),
        (f"--wrap {__file__}", "put its interpreter first"),
        ("--wrap=true", "takes no value"),
        ("-m --wrap true", "--module and --wrap exclude each other"),
        ("--self-test --wrap true", "--self-test and --wrap exclude each other"),
        ("--max-restarts=x --wrap true", "--max-restarts=x"),
        ("--nnodes=3:2 --wrap true", "--nnodes=3:2"),
        ("--hang-timeout=soon --wrap true", "--hang-timeout=soon"),
        ("--rescue --recovery=inprocess --wrap true", "exclude each other"),
        ("--rescue --rescue-dir=ftp://host/x --wrap true", "expected a folder, or s3://"),
        ("--rescue --rescue-from=nowhere --wrap true", "there is no such rescue"),
        ("--rescue --rescue-write-interval=often --wrap true", "or auto"),
        ("--rescue --rescue-interval=-1 --wrap true", "or auto"),
        ("--rescue-interval=0 --wrap true", "it is for --rescue"),
        ("--rescue-write-interval=60 --wrap true", "it is for --rescue"),
        ("--rescue-dir=x --wrap true", "it is for --rescue"),
        ("--rdzv-conf=token_file --wrap true", "is not key=value"),
    ],
)
def test_bad_input_is_refused_before_the_command_starts(line: str, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        settings(line)


def test_the_settings_have_our_flags_and_the_signals_to_forward() -> None:
    found = settings("--log-dir=logs --drain-signals=USR1 --wrap true --rescue", PET_NNODES="2")
    assert found.options == {"log_dir": os.path.abspath("logs"), "drain_signals": "USR1"}
    assert (signal.SIGUSR1 in found.stop_signals, found.other_signals) == (True, [signal.SIGUSR2])


@pytest.mark.parametrize(
    ("given", "inherited"),
    [
        ("--rescue-dir=kept", "{}/kept"),
        ("--rescue-dir=latest", "{}/latest"),
        ("--rescue-dir=s3://bucket/kept", "s3://bucket/kept"),
        ("--rescue-from=training", "{}/training"),
        ("--rescue-from=latest", "latest"),
        ("--rdzv-conf=join_timeout=9,token_file=token", "join_timeout=9,token_file={}/token"),
        ("--rdzv-endpoint=./meeting --rdzv-conf=store_type=file", "{}/meeting"),
        ("--rdzv-endpoint=head:1", "head:1"),
    ],
)
def test_our_paths_outlast_a_change_of_the_commands_directory(tmp_path, monkeypatch, given, inherited):
    monkeypatch.chdir(tmp_path)
    for name in ("training.json", "token"):
        (tmp_path / name).write_text("{}")
    dest = given[2:].partition("=")[0].replace("-", "_")
    assert settings(f"--rescue {given} --wrap true").options[dest] == inherited.format(tmp_path)


def test_a_file_of_rdzv_conf_stays_relative_in_a_folder_with_a_comma(tmp_path, monkeypatch):
    (folder := tmp_path / "lr=1,seed=2").mkdir()
    (folder / "token").write_text("secret")
    monkeypatch.chdir(folder)
    assert settings("--rdzv-conf=token_file=token --wrap true").options["rdzv_conf"] == "token_file=token"


@pytest.mark.parametrize("before", [{}, {"PYTHONPATH": "a::b"}])
def test_the_variables_are_removed_without_a_trace(before: dict[str, str]) -> None:
    environ = variables.added(before, {"text": "a b; 'c' \udcff"})
    assert environ[variables.SETTINGS].strip().isalnum()
    assert variables.decoded(environ[variables.SETTINGS]) == {"text": "a b; 'c' \udcff"}
    variables.remove(environ)
    assert environ == before


def test_two_hosts_with_the_same_name_are_distinguished(monkeypatch) -> None:
    here = link.this_host()
    monkeypatch.setattr(link, "open", lambda _: io.StringIO("the boot id of another host"), raising=False)
    assert link.this_host() != here


def test_accelerate_does_not_save_the_settings_for_later_runs() -> None:
    saved = pytest.importorskip("accelerate.utils").convert_dict_to_env_variables(variables.added({}, {"a": 1}))
    assert saved == [f"PYTHONPATH={variables.SITE}\n"]  # without the settings, this folder has no effect


@pytest.mark.parametrize(
    ("course", "code"),
    [
        (WrapProgress(last_code=0), None),
        (WrapProgress(running=1, command_code=143), None),
        (WrapProgress(last_code=93, command_code=1), 93),
        (WrapProgress(last_code=7, command_code=0), 7),
        (WrapProgress(last_code=0, command_code=5), 5),
        (WrapProgress(last_code=0, refused_code=2, command_code=0), 2),
        (WrapProgress(command_code=0), 0),
    ],
)
def test_the_exit_code(course: WrapProgress, code: int | None) -> None:
    assert outcome(course) == code


def test_a_launch_is_refused_after_a_stop_and_beside_one_of_the_same_job() -> None:
    assert refusal(WrapProgress(last_code=1), ["rdzv_id"]) is None
    assert refusal(WrapProgress(running=1), ["rescue"]) is None
    assert refusal(WrapProgress(running=1), ["rdzv_id"])[0] == 2
    assert refusal(WrapProgress(stopped_by=15), [])[0] == 143
