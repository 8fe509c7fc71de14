"""The kind of an explanation."""

from rendezvousd.common.explanations import About, about


def test_an_unknown_kind_is_other():
    assert [about(kind) for kind in ("no-room", "of-a-later-release", "")] == [About.NO_ROOM, About.OTHER, About.OTHER]
