"""The file of --bad-hosts-file, and what the command of --on-event gets."""

import asyncio
import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from rdzv.node.launcher.events import hosts_file
from rdzv.node.launcher.events.bad_hosts import BadHostsFile
from rdzv.node.schedulers.allocation import scheduler_host
from rendezvousd.common.notices import ALERT, BAD_HOST, LOST_HOST, HookEvent, Queue, message

NOON = 1769860800.0  # of 2026-01-31
EDITED = "# our list\n\n  gpu1\t2026-01-31T11:00:00Z  Lüfter\ngpu2 2026-01-30 12:30+01:00 old\ngpu3 always hot\ngpu4"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "bad-hosts"


def hosts(path, unix_s=NOON):
    return [entry.host for entry in hosts_file.read(path, unix_s)[0]]


def test_a_host_is_kept_for_a_day_or_until_it_is_cleared(path):
    assert hosts(path) == []
    hosts_file.update(path, {"gpu1": "slow\ngpu9", "gpu2": "unfit"}, (), NOON)
    assert path.read_text().splitlines()[:2] == [hosts_file.HEADER, r"gpu1 2026-01-31T12:00:00Z slow\ngpu9"]
    assert (hosts(path, NOON + 86399), hosts(path, NOON + 86400)) == (["gpu1", "gpu2"], [])
    hosts_file.update(path, {}, {"gpu1"}, NOON)
    assert hosts(path) == ["gpu2"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_the_lines_of_a_person_are_read_and_kept(path, encoding, newline):
    path.write_text(EDITED, encoding, newline=newline)
    assert hosts(path) == ["gpu1", "gpu3", "gpu4"]
    hosts_file.update(path, {"gpu5": "slow"}, {"gpu3"}, NOON)
    kept = [line for line in EDITED.split("\n") if "gpu2" not in line]
    text = path.read_bytes().decode()
    assert text.split("\n") == [*kept, "gpu5 2026-01-31T12:00:00Z slow", ""]


@pytest.mark.parametrize("line", ["gpu1,gpu2", "gpu[1-4]", "gpu1 01/02/2026 slow", "gpu1 2026-13-01"])
def test_a_line_that_cannot_be_read_is_named_and_kept(path, line):
    path.write_text(f"{line}\n")
    hosts_file.update(path, {"gpu5": "slow"}, (), NOON)
    (problem,) = hosts_file.read(path, NOON)[1]
    assert (problem[:18], hosts(path), path.read_text().split("\n")[0]) == ("line 1 is ignored:", ["gpu5"], line)


@pytest.mark.parametrize(
    ("why", "data"),
    [
        ("version 2", b"# rendezvousd bad hosts 2\n"),
        ("save the file as UTF-8", b"PK\0\0"),
        ("save the file as UTF-8", EDITED.encode("utf-16")),
        ("save the file as UTF-8", "gpu1 Lüfter\n".encode("latin-1")),
        ("1 MiB", b"gpu1\n" * 300_000),
    ],
    ids=["version", "binary", "utf-16", "latin-1", "size"],
)
def test_another_file_is_left_unchanged(path, why, data):
    path.write_bytes(data)
    with pytest.raises(ValueError, match=why):
        hosts_file.update(path, {"gpu5": "slow"}, (), NOON)
    assert path.read_bytes() == data


@pytest.mark.parametrize(
    ("line", "machine", "printed"),
    [
        ("gpu2.cluster.example", "gpu2", "is in --bad-hosts-file"),
        ("GPU2", "gpu2.cluster.example", "is in --bad-hosts-file"),
        ("gpu1 gpu2", "login", "line 1 lists only gpu1; give 'gpu2' its own line"),
        ("alpha beta", "beta", "line 1 lists only alpha; give 'beta' its own line"),
        ("gpu2.east", "gpu2.west", ""),
        ("gpu21", "gpu2", ""),
        ("10.0.0.1", "10.0.0.2", ""),
        ("gpu1 has Xid 79 # unlike gpu2", "gpu2", ""),
    ],
)
def test_a_host_is_found_with_its_domain_and_a_second_one_in_a_line_is_named(path, line, machine, printed):
    path.write_text(f"{line}\n")
    warnings = []
    listing = asyncio.run(BadHostsFile(str(path), warnings.append).listing_of(machine))
    assert [printed in warning for warning in warnings] == ([True] if printed else [])
    assert bool(listing) == printed.startswith("is in")


def test_jobs_that_write_at_once_lose_no_line(path):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: hosts_file.update(path, {f"gpu{number}": "slow"}, (), NOON), range(32)))
    assert len(set(hosts(path))) == 32


def test_a_storm_is_summed_up_and_delays_no_bad_host():
    queue = Queue()
    sent = []
    for second in range(1, 1000):
        if second <= 600:
            queue = queue.put(HookEvent(ALERT if second % 2 else LOST_HOST, (f"number {second}",)))
        if second == 100:
            queue = queue.put(HookEvent(BAD_HOST, ("bad",), ("gpu1",)))
        while queue.waiting and second >= queue.due_at():
            queue, event = queue.take(second)
            sent.append((second, event))
    assert len(sent) < 20
    assert sum(event.count for _, event in sent) == 601
    assert [second for second, event in sent if event.kind == BAD_HOST] == [100]


def test_an_event_has_no_secret():
    event = HookEvent(ALERT, ("made-up-0: 403 for https://me:made-up-1@data.invalid/rows?token=made-up-2",))
    variables, stdin = message(event, "next-token", ["made-up-0"])
    wanted = "next-token: [removed]: 403 for https://[removed]@data.invalid/rows?token=[removed]"
    assert variables["RENDEZVOUSD_EVENT_TEXT"] == json.loads(stdin)["text"] == wanted


def test_the_output_of_a_script_stays_text():
    variables, stdin = message(HookEvent(ALERT, ('"$(id)" <!channel> in <module>\0\udcff',)), "run")
    assert variables["RENDEZVOUSD_EVENT_TEXT"] == r'run: "$(id)" <!channel> in <module>\x00\udcff'
    assert json.loads(stdin)["text"] == variables["RENDEZVOUSD_EVENT_TEXT"].replace("<!", "<\u200b!")


@pytest.mark.parametrize(
    ("environ", "machine"),
    [
        ({"SLURMD_NODENAME": "gpu1"}, "gpu1"),
        ({"KUBERNETES_SERVICE_HOST": "api", "NODE_NAME": "gpu2"}, "gpu2"),
        ({"NODE_NAME": "gpu2"}, os.uname().nodename),
    ],
)
def test_a_machine_has_the_name_of_its_scheduler(environ, machine):
    assert scheduler_host(environ) == machine
