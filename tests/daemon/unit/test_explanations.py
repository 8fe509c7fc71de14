"""The kind of an explanation, from a daemon that sends one and from an earlier one."""

import pytest

from rendezvousd.common import earlier_wording
from rendezvousd.common.explanations import About, about


def test_an_unknown_kind_is_other_and_a_missing_one_is_none():
    assert [about(kind) for kind in ("no-room", "of-a-later-release", "")] == [About.NO_ROOM, About.OTHER, None]


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("job 'a' has been running for 3 s and is full", About.NO_ROOM),
        ("round 2 runs: 2 nodes, 2 ranks; b is unfit: no GPU", About.OWN_UNFIT),
        ("round 2 runs: 2 nodes, 2 ranks; c is unfit: no GPU", About.OTHER),
        ("this job's nodes were lost 3 s ago", About.ALL_LOST),
        ("waiting for a to be ready", About.ROUTINE),
        ("1 of 2 nodes joined, 9 s left", About.ALONE),
    ],
)
def test_the_explanation_of_an_earlier_daemon_has_a_kind(text, kind):
    assert earlier_wording.about_node(text, "b", is_spare=True) is kind


def test_the_view_of_an_earlier_daemon_has_a_kind():
    assert earlier_wording.about_job("2 of 2 nodes joined, 9 s left; missing: judge (0 of 1)") is About.LACKS_PART
    spares = "job 'a' has been running for 3 s and cannot grow yet, because a round needs pairs; it runs on b"
    assert earlier_wording.growth_needs(spares) == "a round needs pairs"
