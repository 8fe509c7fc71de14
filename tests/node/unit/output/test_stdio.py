"""Which streams are shown and which are logged, and what is quoted of a failed worker."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from torch.distributed.elastic.multiprocessing.api import DefaultLogsSpecs, LogsDest, Std

from rdzv.api.secondary import looks_like_victim
from rdzv.node.cli.options import Options, parse
from rdzv.node.output.failure_report import TRACEBACK_BYTES_MAX, last_words
from rdzv.node.output.log_files import ERR, OUT, LogDir, streams_of
from rdzv.node.output.stdio import routings

SLOTS = 3
CHOICES = ["0", "1", "2", "3", "0:1,2:3", "1:2"]


def options(*argv: str) -> Options:
    return parse([f"--nproc-per-node={SLOTS}", *argv, __file__], {})


def torchs(redirects: str, tee: str, only: set[int] | None, directory: str) -> LogsDest:
    specs = DefaultLogsSpecs(
        log_dir=directory, redirects=Std.from_str(redirects), tee=Std.from_str(tee), local_ranks_filter=only
    )
    return specs.reify({rank: {"TORCHELASTIC_RUN_ID": "job"} for rank in range(SLOTS)})


@pytest.mark.parametrize("only", [None, {0}, {1, 2}])
@pytest.mark.parametrize("tee", CHOICES)
@pytest.mark.parametrize("redirects", CHOICES)
def test_every_stream_goes_to_the_same_file_as_with_torchrun(
    tmp_path: Path, redirects: str, tee: str, only: set[int] | None
) -> None:
    filters = [f"--local-ranks-filter={','.join(map(str, only))}"] if only else []
    ours = routings(options(f"--redirects={redirects}", f"--tee={tee}", *filters), first_rank=0)
    theirs = torchs(redirects, tee, only, str(tmp_path))
    for stream, to, tailed in ((OUT, theirs.stdouts, theirs.tee_stdouts), (ERR, theirs.stderrs, theirs.tee_stderrs)):
        for rank in range(SLOTS):
            routing = ours[rank, stream]
            assert routing.logged == to[rank].endswith(".log")
            assert routing.shown == (to[rank] == "" or rank in tailed)


def test_without_log_files_the_null_device_is_used() -> None:
    for routing in routings(options("--redirects=3", "--tee=1", f"--log-dir={os.devnull}"), first_rank=0).values():
        assert (routing.shown, routing.logged) == (True, False)


def test_the_console_of_rank_0_also_shows_the_errors_of_all() -> None:
    first = routings(options("--console=rank0"), first_rank=0)
    second = routings(options("--console=rank0"), first_rank=SLOTS)
    assert [key for key, routing in first.items() if not routing.shown] == [(1, OUT), (2, OUT)]
    assert [key for key, routing in second.items() if not routing.shown] == [(0, OUT), (1, OUT), (2, OUT)]


def test_streams_by_number_and_by_rank() -> None:
    assert streams_of("3", 2) == (3, 3)
    assert streams_of("1:2,7:3", 3) == (0, 2, 0)


def test_each_run_has_its_own_directory_whatever_its_name(tmp_path: Path) -> None:
    for run_id in ("job", "a/b c", "../up", "x" * 250):
        dirs = [LogDir(str(tmp_path / "logs"), run_id, print) for _ in range(2)]
        paths = [Path(each.attempt(7, "/tmp")) for each in dirs]
        assert paths[0] != paths[1]
        dirs[0].create(f"{paths[0]}/")
        asyncio.run(dirs[0].close())
        assert paths[0].is_dir()
        assert (paths[0].name, paths[0].parents[1]) == ("attempt_7", tmp_path / "logs")
        assert paths[0].parent.stat().st_mode & 0o777 == 0o700


# ------------------------------------------------------------------------------------------------ last words

TRACEBACK = """\
Traceback (most recent call last):
  File "train.py", line 3, in <module>
    step()
RuntimeError: [../gloo/transport/tcp/pair.cc:534] Connection closed by peer [10.0.0.2]:4711"""


def test_a_traceback_is_quoted_whole_and_without_the_output_before_it() -> None:
    noise = "".join(f"epoch {i}\n" for i in range(1000))
    found = last_words((noise + "Traceback (most recent call last):\nold\n" + noise + TRACEBACK + "\nbye\n").encode())
    assert found == TRACEBACK + "\nbye"
    assert looks_like_victim(found)


def test_a_chain_of_exceptions_is_quoted_from_its_beginning() -> None:
    first = "Traceback (most recent call last):\n  KeyError: 'x'\n"
    link = "\nDuring handling of the above exception, another exception occurred:\n\n"
    assert last_words(f"noise\n{first}{link}{TRACEBACK}\n".encode()) == f"{first}{link}{TRACEBACK}".strip()


def test_without_a_traceback_the_last_lines_are_quoted() -> None:
    found = last_words("".join(f"line {i}\n" for i in range(100)).encode())
    assert found.splitlines() == [f"line {i}" for i in range(70, 100)]
    assert last_words(b"") == ""


def test_quoted_lines_have_no_control_characters() -> None:
    assert last_words(b"\x1b[31mred\x1b[0m \x1b]0;title\x07text\n") == "red text"
    assert last_words(b"\r 10%\r 20%\r\nOSError: \xff\x00\x08!\r\n") == " 20%\nOSError: \\xff!".strip()
    assert len(last_words(b"x" * 100_000).encode()) < 1.1 * TRACEBACK_BYTES_MAX
