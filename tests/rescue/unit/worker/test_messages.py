"""A worker and a launcher of different releases read each other's messages."""

import pytest

from rdzv.rescue.node.news import fact_of
from rdzv.rescue.worker import messages

PATH = "/out/two\nlines \udcff"
# Each message, with the word, the number and the text that 0.7 sends and reads.
RELEASED = [
    (messages.Uses(PATH, is_read_next=True), "uses", 1, PATH),
    (messages.Resumes(PATH, is_from_rescue=True), "resumes", 1, PATH),
    (messages.NotResumed("why"), "not resumed", 0, "why"),
    (messages.Unfit("why"), "unfit", 0, "why"),
    (messages.Checked(-1), "checked", -1, ""),
    (messages.Differs("line"), "differs", 0, "line"),
    (messages.Probed(), "probed", 0, ""),
    (messages.Armed(PATH), "armed", 0, PATH),
    (messages.Sharded(), "sharded", 0, ""),
    (messages.Advanced(), "advanced", 0, ""),
    (messages.Copied(), "copied", 0, ""),
    (messages.Snapshots(in_memory=7), "snapshots", 7, "0"),
    (messages.SnapshotsEnd(), "snapshots", 0, ""),
    (messages.Interrupted(), "interrupted", 0, ""),
    (messages.Disarmed(has_given_up=True), "disarmed", 1, ""),
    (messages.Victim("two\nlines"), "victim", 0, "two\nlines"),
    (messages.Holds(7), "holds", 7, ""),
    (messages.HoldsNothing("why"), "holds nothing", 0, "why"),
    (messages.Writes(100, "line"), "writes", 100, "line"),
    (messages.Saved(7, "line"), "saved", 7, "line"),
    (messages.Failed("line", is_hopeless=True), "failed", 1, "line"),
]


@pytest.mark.parametrize(("message", "word", "number", "text"), RELEASED, ids=[row[1] for row in RELEASED])
def test_released_words_keep_their_number_and_text(message, word, number, text):
    released = {"is": word, "number": number, "text": text}
    assert messages.decode(released) == message
    assert released.items() <= messages.encode(message).items()
    assert (fact_of(message, "round", 0) is None) == (word in ("snapshots", "checked"))


@pytest.mark.parametrize(
    ("message", "word", "text", "fields"),
    [
        (messages.Alert("scaler", "line"), "alert", "line", {"kind": "scaler"}),
        (messages.ReplicaSum(rank=1, step=7), "sum", "", {"rank": 1, "step": 7}),
        (messages.RefusedUpdate(rank=1, step=7, line="line"), "refused", "line", {"rank": 1, "step": 7}),
    ],
)
def test_vitals_keep_their_fields(message, word, text, fields):
    assert messages.decode({"is": word, "text": text, "fields": fields}) == message
    assert fields.items() <= messages.encode(message)["fields"].items()
    assert fact_of(message, "round", 0) is not None


def test_words_and_fields_of_a_later_release_are_ignored():
    message = messages.Snapshots(in_memory=7, in_folder=3, promised_steps=2, promised_host_s=1.5, why="slow")
    body = messages.encode(message)
    body["fields"]["later"] = 1
    assert messages.decode(body) == message
    assert messages.decode({"is": "later"}) is None
