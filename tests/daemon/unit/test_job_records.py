"""The files in which jobs leave their accounts."""

import os
import time

import pytest

from rdzv.operator import recorded
from rendezvousd.common import accounts
from rendezvousd.common.accounts import Account
from rendezvousd.common.job_records import OPEN, JobRecords
from rendezvousd.common.redaction import command_text


@pytest.fixture
def records():
    return JobRecords(os.environ)


def write(records, run_id, uid, age_s, *, page=b"", is_final=True):
    at = time.time() - age_s
    account = Account(run_id=run_id, job_uid=uid, ended_unix_s=at, summary=b"", message=b"", page=page, causes=b"")
    records.write(account, is_final=is_final)
    os.utime(path := records._path(run_id, uid), (at, at))
    return path


def uids(run_id=""):
    return [account.job_uid for account in recorded.read(run_id)]


def test_records_have_the_limits_of_accounts(records, monkeypatch):
    monkeypatch.setattr(accounts, "OF_ONE_ID_MAX", 2)
    monkeypatch.setattr(accounts, "BYTES_MAX", 2000)
    for age_s in range(4):
        write(records, "../again", f"again-{age_s}", age_s)
    write(records, "old", "old", accounts.ACCOUNT_S + 60)
    for age_s in (10, 20):
        write(records, f"large-{age_s}", f"large-{age_s}", age_s, page=bytes(1000))
    for name in ("newer.2", "killed.1.ab.new", f"killed.1{OPEN}"):
        (records.folder / name).touch()
        os.utime(records.folder / name, (0, 0))
    assert (uids(), uids("../again")) == (["again-0", "again-1", "large-10"], ["again-0", "again-1"])
    records.sweep()
    assert sorted(path.suffix for path in records.folder.iterdir()) == [".1", ".1", ".1", ".2"]


@pytest.mark.parametrize(("host", "age_s", "shown"), [("", 0, ["uid"]), ("other", 0, []), ("other", 600, ["uid"])])
def test_a_record_counts_when_its_daemon_is_gone(records, host, age_s, shown):
    path = write(records, "job", "uid", age_s, is_final=False)
    assert (uids(), records.has_final("job", "uid")) == ([], False)
    os.close(records._locks.pop(path))
    if host:
        path.with_name(path.name + OPEN).write_text(host)
    assert uids() == shown


def test_a_damaged_record_is_named_and_hides_no_other(records, capsys):
    write(records, "good", "good", 2)
    (path := write(records, "bad", "bad", 1)).write_bytes(b"")
    assert (uids(), f"{path} cannot be read" in capsys.readouterr().err) == (["good"], True)


def test_a_command_keeps_its_words_and_loses_its_secrets():
    words = ["-m", "hf_classification", "--password", "made up", "--api_key=made,up", "of-a-variable", "--name", "a b"]
    assert command_text(words, ["of-a-variable"]) == (
        "-m hf_classification --password [removed] --api_key=[removed] [removed] --name 'a b'"
    )
