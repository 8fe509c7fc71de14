"""A cause that 0.12 has stored gets the fields that its sentences had."""

import pytest

from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.persistence.earlier_causes import with_fields
from rendezvousd.core.persistence.records import StoredCause

FAILED = "rank 1 on a exited with code 1"


@pytest.mark.parametrize(
    ("text", "note", "fields"),
    [
        (FAILED, "trying a spare", {"note": "trying a spare"}),
        (FAILED, "outage: next try in 5 s", {"try_note": "outage: next try in 5 s"}),
        (FAILED, "a; b; outage: trying a spare", {"note": "a; b", "try_note": "outage: trying a spare"}),
        ("step 12 has gradients that are not finite from rank 1 on a", "", {"refused_step": 12}),
        (f"{FAILED} (after a fault of --chaos)", "", {"by_chaos": True}),
    ],
)
def test_its_sentences_become_fields(text, note, fields):
    kind = CauseKind.WORKER_FAILED
    assert with_fields(StoredCause(kind=kind, text=text, note=note)) == StoredCause(kind=kind, text=text, **fields)
