"""A launcher gets the messages that its workers have sent."""

import json

import pytest

from rdzv.rescue.node.news import fact_of
from rdzv.rescue.worker import messages

PATH = "/out/two\nlines \udcff"
WITH_FACTS = [
    messages.Uses(PATH, is_read_next=True),
    messages.Resumes(PATH, is_from_rescue=True, step=7),
    messages.NotResumed("why"),
    messages.Unfit("why"),
    messages.Differs("line"),
    messages.InDoubt("why"),
    messages.Probed(),
    messages.Armed(PATH),
    messages.Sharded(),
    messages.Advanced(),
    messages.Copied(),
    messages.Interrupted(),
    messages.Disarmed(has_given_up=True),
    messages.Victim("two\nlines"),
    messages.Holds(7),
    messages.HoldsNothing("why"),
    messages.Writes(100, "line"),
    messages.Saved(7, "line"),
    messages.Failed("line", is_hopeless=True),
    messages.Alert("scaler", "line"),
    messages.ReplicaSum(rank=1, step=7),
    messages.RefusedUpdate(rank=1, step=7, line="line"),
]
WITHOUT_FACTS = [
    messages.Checked(-1),
    messages.Snapshots(in_memory=7, in_folder=3, promised_steps=2, promised_host_s=1.5, why="slow"),
    messages.SnapshotsEnd(),
]


@pytest.mark.parametrize("message", WITH_FACTS + WITHOUT_FACTS, ids=lambda message: type(message).__name__)
def test_a_message_arrives_as_it_was_sent(message):
    assert messages.decode(json.loads(json.dumps(messages.encode(message)))) == message
    assert (fact_of(message, "round", 0) is None) == (message in WITHOUT_FACTS)
