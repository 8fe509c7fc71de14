"""The macro `${16/world_size}`."""

import pytest

from rdzv.node.cli.arguments import UsageError
from rdzv.node.cli.divided import expand
from rdzv.node.cli.options import parse
from rdzv.node.cli.services import MacroError

RANGE = ("--rdzv-endpoint=localhost", "--rdzv-id=job", "--nnodes=1:4")


@pytest.mark.parametrize(
    ("word", "wanted"),
    [
        ("${16/world_size}", "4"),
        ("--steps=${ 16 / world_size },${8/world_size}", "--steps=4,2"),
        ("$${16/world_size}", "${16/world_size}"),
        ("${batch/world_size} ${world_size} 16/world_size", "${batch/world_size} ${world_size} 16/world_size"),
    ],
)
def test_only_the_macro_is_replaced(word, wanted):
    assert expand(word, 4) == wanted


def test_no_quotient_is_rounded():
    with pytest.raises(MacroError, match="no value at 3 ranks"):
        expand("${16/world_size}", 3)


@pytest.mark.parametrize(
    ("words", "dividend"), [(["${16/world_size}"], 8), (["${16/world_size}", "${12/world_size}"], 2), (["16"], 0)]
)
def test_the_nodes_must_divide_each_number(words, dividend):
    assert parse([*RANGE, "--nproc-per-node=2", __file__, *words], {}).dividend == dividend


@pytest.mark.parametrize(
    ("options", "number", "why"),
    [
        (["--nproc-per-node=3"], 16, "give a multiple of 3"),
        ([*RANGE, "--nnodes=5:7"], 16, "give a multiple of 5"),
        ([], 0, "expected a number from 1"),
        ([], 10**19, "expected a number from 1"),
        (["--recovery=inprocess"], 16, "workers keep their arguments"),
    ],
)
def test_a_number_that_no_round_can_divide_is_refused(options, number, why):
    with pytest.raises(UsageError, match=why):
        parse([*options, __file__, f"${{{number}/world_size}}"], {})
