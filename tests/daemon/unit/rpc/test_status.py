from __future__ import annotations

from collections.abc import Iterator

import pytest

from rendezvousd.core.errors import Refusal
from rendezvousd.rpc.status import CODES

pytestmark = pytest.mark.smoke


def leaves(kind: type[Refusal]) -> Iterator[type[Refusal]]:
    for sub in kind.__subclasses__():
        if sub not in CODES and sub.__subclasses__():  # a subclass has the code of its base
            yield from leaves(sub)
        elif sub.__module__.startswith("rendezvousd."):
            yield sub


def test_every_refusal_has_a_code() -> None:
    assert set(leaves(Refusal)) == set(CODES)
