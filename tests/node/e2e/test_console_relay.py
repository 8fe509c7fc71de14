"""The output of one or several workers on the launcher's stdout and stderr."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import termios
import threading
from typing import Any

import pytest

from tests.support.e2e.harness import RDZVRUN, JobHarness, LauncherProcess
from tests.support.e2e.speaking import SPEAKER, out_of, read_all, start, wait_for_output
from tests.support.screen import Screen
from tests.support.slow import slow

pytestmark = pytest.mark.torch(False)


def numbered(data: bytes, workers: int) -> list[int]:
    """Return how many lines of each worker arrived. Each line must be whole and in order."""
    seen = [0] * workers
    for line in data.splitlines():
        found = re.fullmatch(rb"(\d) (\d+) (x*)", line)
        assert found, line
        rank, number = int(found[1]), int(found[2])
        assert (number, len(found[3])) == (seen[rank], number % 150)
        seen[rank] += 1
    return seen


@pytest.mark.smoke
def test_large_outputs_of_several_workers_arrive_complete_with_whole_lines(jobs: JobHarness) -> None:
    lines = 30_000
    ours, theirs = os.pipe()
    launcher = start(jobs, "--nproc-per-node=3", SPEAKER, "torrent", str(lines), stdout=theirs)
    os.close(theirs)
    assert numbered(read_all(ours), 3) == [lines] * 3
    assert launcher.ends() == 0


STEPS_AND_PRINTS = """
import os, sys, rdzv
for step in range(300):
    rdzv.progress(step)
    print("x" * 100_000, flush=True)
"""


@pytest.mark.parametrize("workers", [1, 2])
def test_workers_that_wait_for_a_slow_reader_do_not_hang(jobs: JobHarness, workers: int) -> None:
    (script := jobs.directory / "prints.py").write_text(STEPS_AND_PRINTS)
    ours, theirs = os.pipe()
    options = (f"--nproc-per-node={workers}", "--hang-timeout=2", "--warn-after=5")
    launcher = start(jobs, *options, str(script), stdout=theirs)
    os.close(theirs)
    launcher.prints("the workers have waited .* s for the reader of their output")
    assert read_all(ours).count(b"x") == workers * 300 * 100_000
    assert launcher.ends() == 0
    assert launcher.summary() == ["job succeeded"]


def test_a_signal_ends_a_launcher_whose_reader_reads_nothing(jobs: JobHarness) -> None:
    ours, theirs = os.pipe()
    outcome = jobs.directory / "outcome"
    launcher = start(jobs, "--nproc-per-node=2", f"--outcome-file={outcome}", SPEAKER, "torrent", "9000", stdout=theirs)
    os.close(theirs)
    wait_for_output(jobs, 0, 1)
    jobs.until(lambda: len(jobs.alive()) == 1, "only the launcher is left")
    launcher.send(signal.SIGTERM)
    assert launcher.ends() == 92
    os.close(ours)


@pytest.mark.parametrize("workers", [1, slow(2)])
def test_a_full_disk_stops_no_worker_and_is_no_success(jobs: JobHarness, workers: int) -> None:
    outcome = jobs.directory / "outcome"
    options = (f"--nproc-per-node={workers}", f"--outcome-file={outcome}")
    with open("/dev/full", "wb") as full:
        launcher = start(jobs, *options, SPEAKER, "torrent", "9000", stdout=full.fileno())
    assert launcher.ends() == 92
    lacks = "the workers have succeeded; stdout lacks some of their output: No space left on device"
    assert launcher.lines()[-1] == lacks
    assert outcome.read_text() == "0\n"


def test_a_console_that_is_read_late_and_the_log_files_are_complete(jobs: JobHarness) -> None:
    lines = 40_000
    ours, theirs = os.pipe()
    logs = [f"--log-dir={jobs.directory}", "--tee=1:1"]
    launcher = start(jobs, "--nproc-per-node=2", *logs, SPEAKER, "torrent", str(lines), stdout=theirs)
    os.close(theirs)
    wait_for_output(jobs, 0, 1)
    data = read_all(ours)
    assert data.count(b"[default1]:1 ") == lines
    assert numbered(data.replace(b"[default1]:", b""), 2) == [lines] * 2
    assert launcher.ends() == 0
    (log,) = jobs.directory.glob("*/attempt_0/1/stdout.log")
    assert [int(line.split()[1]) for line in log.read_bytes().splitlines()] == list(range(lines))


def test_a_worker_that_dies_in_the_middle_of_a_line(jobs: JobHarness) -> None:
    launcher = start(jobs, "--nproc-per-node=2", "--log-line-prefix-template=[host:${rank}] ", SPEAKER, "dies")
    assert launcher.ends() == 128 + 9
    out = out_of(launcher.log).read_text().splitlines()
    assert sorted(out) == ["[host:0] out of 0", "[host:1] a whole line", "[host:1] and a half", "[host:1] out of 1"]
    assert "SIGKILL" in launcher.summary()[0]


def test_the_end_of_stderr_is_quoted_for_a_worker_without_record(jobs: JobHarness) -> None:
    jobs.daemon()
    endpoint = (f"--rdzv-endpoint={jobs.daemons[-1].endpoint}", "--rdzv-id=job")
    both = [start(jobs, "--nnodes=2", *endpoint, SPEAKER, "raises") for _ in range(2)]
    assert [launcher.ends() for launcher in both] == [1, 1]
    for launcher in both:
        head, facts, *rest = (line.strip() for line in launcher.summary())
        assert head == "job failed: rank 1 on host exited with code 1"
        assert launcher.text().count("Traceback (most recent call last)") == 1
        assert launcher.text().count("LookupError: no such shard") == (1 if rest else 2)
        assert facts.endswith("output above: LookupError: no such shard") == (not rest)
    outs = [out_of(launcher.log).read_text() for launcher in both]
    assert sorted(outs) == ["", "a line without end"], "a single worker has no prefix"


@pytest.mark.parametrize(("console", "folded"), [("auto", True), slow("all", False), slow("rank0", False)])
def test_a_secondary_failure_has_one_line(jobs: JobHarness, console: str, folded: bool) -> None:
    options = ("--nproc-per-node=2", f"--console={console}", "--tee=3", f"--log-dir={jobs.directory}")
    launcher = start(jobs, *options, SPEAKER, "loses")
    assert launcher.ends() == 1
    hidden = launcher.printed(
        r"^rank 0 lost its peers, \d+ lines hidden \(see --console=all\)\njob failed: rank 1 on host"
    )
    assert (hidden is not None) == folded
    assert ("Connection closed by peer" in launcher.text()) != folded
    assert "[host:1] LookupError: no such shard" in launcher.text()
    (log,) = jobs.directory.glob("*/attempt_0/0/stderr.log")
    assert "Connection closed by peer" in log.read_text()


def test_the_console_of_rank_0(jobs: JobHarness) -> None:
    launcher = start(jobs, "--nproc-per-node=3", "--console=rank0", SPEAKER, "both")
    assert launcher.ends() == 0
    assert out_of(launcher.log).read_text() == "out of 0\n"
    assert set(re.findall(r"^\[host:\d\] .*$", launcher.text(), re.MULTILINE)) == {
        f"[host:{rank}] err of {rank}" for rank in range(3)
    }


def test_the_prefix_can_be_chosen_as_with_torchrun(jobs: JobHarness) -> None:
    template = "<${role_name} ${local_rank} ${rank} ${other}>"
    launcher = start(
        jobs, "--nproc-per-node=2", "--role=trainer", "--local-ranks-filter=1", SPEAKER, "both",
        env={"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": template},
    )  # fmt: skip
    assert launcher.ends() == 0
    assert out_of(launcher.log).read_text() == "<trainer 1 1 ${other}>out of 1\n"
    assert "<trainer 1 1 ${other}>err of 1\n" in launcher.text()
    assert "of 0" not in launcher.text()


# ---------------------------------------------------------------------------------------------------- terminals


def streams(jobs: JobHarness, rank: int = 0) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((jobs.directory / f"streams-{rank}").read_text())
    return found


@pytest.mark.parametrize(("workers", "zygote"), [slow(1, False), (2, True)])
def test_on_a_terminal_the_workers_have_a_terminal_too(jobs: JobHarness, workers: int, zygote: bool) -> None:
    console, end = pty.openpty()
    termios.tcsetwinsize(end, (40, 120))
    # The test must read the screen, or the launcher waits for it.
    screen = threading.Thread(target=_look, args=(console,))
    screen.start()
    launcher = start(jobs, f"--nproc-per-node={workers}", SPEAKER, "streams", stdout=end, stderr=end, zygote=zygote)
    os.close(end)
    assert launcher.ends() == 0
    screen.join()
    for rank in range(workers):
        assert [streams(jobs, rank)[it] for it in ("stdout", "stderr", "forked")] == [True, True, zygote]


def test_a_worker_knows_the_width_that_a_prefix_leaves_even_if_it_asks_stdin(jobs: JobHarness) -> None:
    console, end = pty.openpty()
    termios.tcsetwinsize(end, (40, 120))
    screen = threading.Thread(target=_look, args=(console,))
    screen.start()
    environ = jobs.environment("host", {"PET_START_METHOD": "exec"})
    del environ["COLUMNS"]
    process = subprocess.Popen(
        [RDZVRUN, "--node-name=host", "--nproc-per-node=2", SPEAKER, "streams"],
        stdin=end,
        stdout=end,
        stderr=end,
        env=environ,
        start_new_session=True,
    )
    (log := jobs.directory / "host.log").touch()  # it stays empty
    jobs.launchers.append(LauncherProcess("host", process, log))
    os.close(end)
    assert jobs.launchers[-1].ends() == 0
    screen.join()
    assert streams(jobs)["columns"] == str(120 - len("[host:0] "))


BARS = """
import os, time, tqdm
if os.environ["RANK"] == "0":
    for epoch in tqdm.trange(3, bar_format="epochs"):
        for _ in tqdm.trange(2, bar_format="batches", leave=False, mininterval=0):
            time.sleep(0.01)  # the launcher reads each state of the bar
        tqdm.tqdm.write(f"loss {epoch}")
"""


@pytest.mark.parametrize("tee", [0, 3])
def test_lines_under_nested_bars_stay_on_the_terminal(jobs: JobHarness, tee: int) -> None:
    (script := jobs.directory / "bars.py").write_text(BARS)
    console, end = pty.openpty()
    termios.tcsetwinsize(end, (40, 80))
    screen = Screen(console)
    options = ("--nproc-per-node=2", f"--tee={tee}", f"--log-dir={jobs.directory}")
    launcher = start(jobs, *options, str(script), stdout=end, stderr=end)
    os.close(end)
    assert launcher.ends() == 0
    lines = [line.removeprefix("[host:0] ") for line in screen.end() if line.startswith("[host:0] ")]
    if tee:
        assert re.findall(r"loss (\d)", " ".join(lines)) == ["0", "1", "2"]
        (log,) = jobs.directory.glob("*/attempt_0/0/stdout.log")
        assert log.read_text() == "loss 0\nloss 1\nloss 2\n"
    else:
        assert lines == ["loss 0", "loss 1", "loss 2", "epochs"]


PRINTS_AFTER_TRACEBACK = """
import os, pathlib, time, traceback
printed = pathlib.Path(__file__).with_suffix(".printed")
if os.environ["RANK"] == "0":
    try:
        raise {error}
    except BaseException:
        traceback.print_exc()
    print("saved", flush=True)
    printed.touch()
    time.sleep(600)
while not printed.exists():
    time.sleep(0.01)
raise KeyError
"""


@pytest.mark.parametrize("error", ["KeyboardInterrupt", "RuntimeError('ncclRemoteError')"])
def test_stdout_after_a_hidden_traceback_stays_on_the_terminal(jobs: JobHarness, error: str) -> None:
    (script := jobs.directory / "saves.py").write_text(PRINTS_AFTER_TRACEBACK.format(error=error))
    console, end = pty.openpty()
    termios.tcsetwinsize(end, (40, 80))
    screen = Screen(console)
    launcher = start(jobs, "--nproc-per-node=2", str(script), stdout=end, stderr=end)
    os.close(end)
    assert launcher.ends() == 1
    assert [line for line in screen.end() if line.startswith("[host:0] ")] == ["[host:0] saved"]


def _look(console: int) -> None:
    try:
        while os.read(console, 4096):
            pass
    except OSError:  # the usual end of a terminal
        os.close(console)


@pytest.mark.torch(True)
@pytest.mark.slow
def test_a_single_worker_writes_to_the_launchers_own_stdout(jobs: JobHarness) -> None:
    ours, theirs = os.pipe()
    launcher = start(jobs, SPEAKER, "streams", zygote=True, stdout=theirs)
    os.close(theirs)
    assert launcher.ends() == 0
    assert streams(jobs)["where"][1] == os.readlink(f"/proc/self/fd/{ours}")
    os.close(ours)
    assert (streams(jobs)["stdout"], streams(jobs)["stderr"]) == (False, False)


def test_a_common_stream_keeps_the_order_of_stdout_and_stderr(jobs: JobHarness) -> None:
    ours, theirs = os.pipe()
    launcher = start(jobs, SPEAKER, "both", stdout=theirs, stderr=theirs)
    os.close(theirs)
    assert b"out of 0\nerr of 0\n" in read_all(ours)
    assert launcher.ends() == 0


@pytest.mark.torch(True)
@pytest.mark.slow
def test_closed_descriptors_are_not_passed_on(jobs: JobHarness) -> None:
    command = f"exec '{RDZVRUN}' --nproc-per-node=2 '{SPEAKER}' streams <&- >&- 2>&-"
    done = subprocess.run(["sh", "-c", command], env=jobs.environment("a"), timeout=120, check=False)
    assert done.returncode == 0
    for rank in (0, 1):
        assert streams(jobs, rank)["where"][0] == os.devnull
