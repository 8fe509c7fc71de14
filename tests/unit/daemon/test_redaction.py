"""The one redaction of text that leaves a job."""

import pytest

from rdzv.node.agent.model import Failure
from rdzv.node.connection import convert
from rendezvousd.app import event_log
from rendezvousd.common.redaction import secret_values, without_secrets
from rendezvousd.core.history import JobEvent, JobEventKind
from rendezvousd.engine.history import Recorded

ENVIRON = {
    "AWS_SECRET_ACCESS_KEY": "/made-up-bare",
    "TOKENIZER": "bert-base-uncased",
    "METRIC_KEY": "eval_loss",
    "RENDEZVOUSD_TOKEN_FILE": "/etc/rendezvousd",
}


@pytest.mark.parametrize(
    "text",
    [
        "403 for https://me:p@made-up@data.invalid/rows?token=made-up",
        "https://data.invalid/rows?X-Amz-Signature=made-up&sig=made-up",
        "the store refuses /made-up-bare",
        "token: Bearer made-up-1",
        "train.py --hub_token made-up --api-key=made-up",
        "Command '['login', '--password', 'made-up']' returned 1",
        "curl https://hooks.slack.com/services/made-up https://chat.invalid/api/webhooks/1/made-up",
    ],
)
def test_a_secret_is_removed_at_any_depth(text):
    cleaned = str(without_secrets({"rows": [(1, text)]}, secret_values(ENVIRON)))
    assert "[removed]" in cleaned
    assert "made-up" not in cleaned


def test_the_words_of_a_training_stay():
    text = "--tokenizer=bert-base-uncased --max_tokens=512 --use-token --lr 1 KeyError: 'eval_loss' in /etc/rendezvousd"
    assert without_secrets(text, secret_values(ENVIRON)) == text


def test_the_event_log_has_no_secret():
    event = JobEvent(kind=JobEventKind.ALERT, text="password=made-up")
    assert b'"password=[removed]"' in event_log.line(Recorded("job", "uid", 1, 0.0, event))


def test_the_secrets_of_a_node_do_not_reach_the_daemon(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up-bare")
    failure = Failure(
        rank=0,
        local_rank=0,
        ended_at=0.0,
        exit_code=1,
        signal=0,
        text="OSError: made-up-bare",
        preceding="made-up-bare",
    )
    sent = convert._failure_pb(failure, 0)
    assert (sent.text, sent.preceding) == ("OSError: [removed]", "[removed]")


@pytest.mark.parametrize(
    "words", ["--rdzv-conf=token_file=/etc/tok", "--eos_token=</s>", "--pad-token '<pad>'", "data.max_token_len=512"]
)
def test_ordinary_options_with_the_word_token_stay(words):
    assert without_secrets(words) == words


@pytest.mark.parametrize("name", ["SPLUNK_TOKEN", "--launchpad-token", "videos_token"])
def test_a_name_that_only_ends_like_a_special_token_is_a_secret(name):
    assert without_secrets(f"{name}=abc123") == f"{name}=[removed]"
