"""Which ranks are replicas, and which are outvoted. Small and large jobs must come to the same results."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue.worker import launcher_link, sharing
from rdzv.rescue.worker.guards import replicas
from rdzv.rescue.worker.replica_groups import REPLICAS_MAX, replicas_of
from rdzv.rescue.worker.tensor_keys import OTHER, WEIGHT
from rdzv.state import exchange
from tests.rescue.unit.worker.thread_ranks import run_ranks

KEY = "w", WEIGHT


@pytest.fixture(params=["small", "large"])
def alerts(request, monkeypatch):
    texts = []
    set_mode(monkeypatch, BadNumbers.RETRY)
    monkeypatch.setattr(launcher_link, "alert", lambda _, text: texts.append(text))
    if request.param == "large":
        monkeypatch.setattr(exchange, "SMALL_JOB", 1)
    return texts


def set_mode(monkeypatch, mode):
    monkeypatch.setattr(mine, "page", lambda: SimpleNamespace(words={Word.BAD_NUMBERS: mode, Word.IS_RETRY: 1}))


def compare_all(history, survey_of):
    """Return the vote and the last sharing of each rank. A row of the history has a letter for each rank."""

    def program(ranks):
        vote = replicas.ReplicaVote()
        ranks.keep_to_peers()
        for row in history:
            found = sharing.conclude(survey_of(row[ranks.rank()], vote), ranks, vote)
            ranks.meet(found.replicas)
            vote.report(9)
        return vote, found

    return run_ranks(len(history[0]), program)


def survey(tensors, vote):
    return sharing.survey(tensors, per_rank=(), is_apart=False, writes=vote.writes)


@pytest.mark.parametrize(
    ("history", "how", "odd", "named"),
    [
        (["111", "222", "334", "556"], "", {2}, ""),
        (["111", "222", "334"], "turned off", set(), "rank 2"),
        (["111", "222", "334", "556"], "an expert", set(), "rank 2"),
        (["111", "222", "433"], "written", set(), "rank 0"),
        (["111", "222", "345"], "no majority", set(), "rank 0"),
        (["11", "22", "34"], "two", set(), "rank 1"),
        (["111", "111", "112"], "one rank trains it alone", set(), ""),
    ],
)
def test_only_a_minority_in_a_weight_of_ddp_is_outvoted(alerts, monkeypatch, history, how, odd, named):
    weights = [torch.ones(2) for _ in history[0]]
    set_mode(monkeypatch, BadNumbers.WARN if how == "turned off" else BadNumbers.RETRY)
    declared = set() if how == "an expert" else {weight.data_ptr() for weight in weights}
    monkeypatch.setattr(replicas, "_declared", lambda: declared)

    def survey_of(letter, vote):
        vote.writes.before_update("optimizer")
        weight = weights[exchange.rank()].fill_(int(letter))
        vote.writes.after_update("optimizer", [weight])
        if how == "written":
            weight.add_(0)
        return survey({KEY: weight}, vote)

    for vote, found in compare_all(history, survey_of):
        assert vote.odd == odd
        assert found.is_uniform == bool(odd)
        assert odd.isdisjoint(found.copiers.values())
    assert [f"`w` of {named} is no longer" in text for text in alerts] == [True] * bool(named)


@pytest.mark.parametrize(
    ("history", "is_written", "odd", "count", "with_rank_0"),
    [
        (["aaa", "bcc"], False, {0}, 0, (1, 2, 0)),
        (["aaa", "bcc", "dee"], True, set(), 1, (0,)),
        (["abb", "cdd"], False, set(), 0, (0,)),
        (["aaa", "bcd"], False, set(), 1, (0,)),
        (["aa", "bc"], False, set(), 1, (0,)),
        (["aaa", "Bbb"], False, set(), 0, (0,)),
    ],
    ids=["odd", "written", "never equal", "no majority", "two", "only an average differs"],
)
def test_only_a_minority_in_trained_shards_is_outvoted(alerts, history, is_written, odd, count, with_rank_0):
    def survey_of(letter, vote):
        empty, trained = survey({}, vote), ord(letter.lower())
        ballot = empty.ballot._replace(trained_chunks=trained, all_chunks=ord(letter), may_heal=not is_written)
        return replace(empty, keys=[KEY], chunks=replicas.Checksums({KEY: trained}, {}), ballot=ballot)

    vote, found = compare_all(history, survey_of)[0]
    assert (vote.odd_shards, len(alerts), found.replicas) == (odd, count, with_rank_0)


def test_a_buffer_that_comes_to_differ_is_copied_by_each_rank(alerts):
    def survey_of(letter, vote):
        return survey({KEY: torch.ones(2), ("queue", OTHER): torch.full((2,), int(letter))}, vote)

    for _, found in compare_all(["111", "222", "334"], survey_of):
        assert (found.own, list(found.copiers), alerts) == ((("queue", OTHER),), [KEY], [])


@pytest.mark.parametrize("nodes", [9, 17, 67, 2048])
def test_each_rank_of_a_large_job_has_a_few_replicas_on_other_hosts(nodes):
    groups = replicas_of([rank % 8 for rank in range(8 * nodes)])
    assert all(groups[other] == group for group in groups for other in group)
    assert all(REPLICAS_MAX // 2 <= len({rank // 8 for rank in group}) <= REPLICAS_MAX for group in groups)


def test_all_replicas_of_a_small_job_stand_in_for_each_other():
    assert replicas_of([0] * exchange.SMALL_JOB)[5] == tuple(range(exchange.SMALL_JOB))
