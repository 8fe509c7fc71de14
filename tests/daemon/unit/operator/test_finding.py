"""Which daemon rdzvctl asks if no endpoint is given, and the notes of launchers."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from rdzv.net import credentials, job_notes
from rdzv.net.arbiters import format_place
from rdzv.net.job_notes import Note, NoteFile
from rdzv.operator import finding
from rdzv.operator.command_line import parse
from rdzv.operator.failures import CtlError

DEFAULT = "localhost:29400"
MINE = Note(run_id="mine", endpoint="127.0.0.1:4001", is_own=True, token="made-up")
HERE = Note(run_id="here", endpoint="127.0.0.1:4002", is_here=True)
OTHER = Note(run_id="other", endpoint="head:29400")
HOSTS = Note(run_id="hosts", endpoint="127.0.0.1:4003", is_own=True, token="made-up", hosts=("a", "b"))


@pytest.fixture
def find(monkeypatch):
    def run(command, notes, served=None):
        """Return the endpoint and the job. `served`: the jobs at the default port; None: no daemon is there."""
        monkeypatch.setattr(job_notes, "read_all", lambda: notes)
        monkeypatch.setattr(
            finding.Found,
            "jobs",
            lambda _: [
                SimpleNamespace(id=name, state="failed" if name == "ended" else "running") for name in served or ()
            ],
        )
        monkeypatch.setattr(finding.Found, "answers", lambda _: served is not None)
        options = parse(command.split(), {})
        return format_place(finding.find(options).place), getattr(options, "job", None)

    return run


@pytest.mark.parametrize(
    ("command", "notes", "served", "expected"),
    [
        ("status", [], None, (DEFAULT, None)),
        ("status", [MINE], None, (MINE.endpoint, "mine")),
        ("logs", [MINE], [], (MINE.endpoint, "mine")),
        ("stacks other", [MINE, OTHER], ["third"], (OTHER.endpoint, "other")),
        ("restart mine", [MINE], ["mine"], (DEFAULT, "mine")),
        ("status", [OTHER], ["other"], (DEFAULT, None)),
        ("status", [MINE], ["third"], (DEFAULT, None)),
        ("status", [MINE], ["ended"], (MINE.endpoint, "mine")),
        ("status", [MINE, HERE], None, (HERE.endpoint, "here")),
        ("wait later", [MINE], None, (DEFAULT, "later")),
        ("cordon host", [OTHER], None, (DEFAULT, None)),
        ("uncordon a", [MINE, HOSTS], None, (HOSTS.endpoint, None)),
        ("uncordon a", [HOSTS], [], (DEFAULT, None)),
        ("status --endpoint=far:1", [MINE], None, ("far:1", None)),
    ],
)
def test_the_daemon_of_a_command(find, command, notes, served, expected):
    assert find(command, notes, served) == expected


@pytest.mark.parametrize(
    ("command", "notes", "served", "text"),
    [
        ("status", [MINE, OTHER], None, r"name one of mine \(--endpoint=127.0.0.1:4001\), other "),
        ("remove a", [MINE, HERE], None, "several jobs run on this machine"),
        ("close other", [OTHER, Note(run_id="other", endpoint="b:1")], None, "several jobs have the id 'other'"),
        ("status mien", [MINE], None, "the jobs are mine"),
        ("restart", [MINE], None, "required: JOB"),
    ],
)
def test_rdzvctl_does_not_guess(find, command, notes, served, text):
    with pytest.raises(CtlError, match=text):
        find(command, notes, served)


def test_a_note_counts_only_while_it_is_open_private_and_this_user_s(monkeypatch):
    file, note = NoteFile(), Note(run_id=f"test-{os.getpid()}", endpoint="127.0.0.1:1", is_here=True)
    file.write(Note(run_id="a longer name, which must leave no rest", endpoint="127.0.0.1:1"))
    file.write(note)
    try:
        assert note in job_notes.read_all()
        with monkeypatch.context() as patch:
            patch.setattr(os, "geteuid", lambda: os.getuid() + 1)
            assert note not in job_notes.read_all()
        os.fchmod(file._fd, 0o666)
        assert note not in job_notes.read_all()
        os.fchmod(file._fd, 0o600)
    finally:
        os.close(file._fd)
    assert note not in job_notes.read_all()


@pytest.mark.parametrize("given", ["", "secret-of-the-cluster"])
def test_only_a_made_up_token_is_for_a_note(monkeypatch, given):
    monkeypatch.setattr(os, "environ", {credentials.TOKEN: given})
    credentials.use_own()
    assert credentials.own_token() == ("" if given else os.environ[credentials.TOKEN])
