"""The progress bars and the lines of several workers on one terminal."""

from hypothesis import given
from hypothesis import strategies as st

from rdzv.node.output.canvas import Canvas
from tests.support.screen import shown

OUTER = b"\router"
INNER = b"\n\rinner\x1b[A"
TWO_ROWS = b"\r\x1b[2K\x1b[1A\x1b[2Kfirst\nsecond"  # as rich draws them again


def screen(*pieces):
    canvas = Canvas()
    return shown(b"".join(canvas.draw(data, rank, b"[%d] " % rank) for rank, data in pieces))


def test_a_line_under_nested_bars_stays_above_them():
    logs = b"\r     \r\n\r     \r\x1b[Aloss\n" + OUTER + INNER
    assert screen((0, OUTER), (0, INNER), (0, logs), (0, logs)) == ["[0] loss", "[0] loss", "[0] outer", "[0] inner"]


def test_the_bars_of_all_workers_share_their_rows():
    assert screen(*[(0, OUTER), (1, OUTER), (0, INNER), (1, INNER)] * 3) == ["[1] outer", "[1] inner"]


def test_a_row_that_is_erased_gets_its_prefix_again():
    assert screen((0, b"first\nsecond"), (0, TWO_ROWS), (0, TWO_ROWS)) == ["[0] first", "[0] second"]


def test_a_bar_leaves_the_prompt_of_another_worker():
    assert screen((1, b"(Pdb) "), (0, OUTER)) == ["[1] (Pdb)", "[0] outer"]


@given(st.lists(st.sampled_from([OUTER, INNER, TWO_ROWS, b"\n", b"\x1b[3A", None])))
def test_no_bar_overwrites_the_lines_of_another_worker(moves):
    pieces = [(0, move) if move else (1, b"line number %d\n" % number) for number, move in enumerate(moves)]
    expected = [f"[1] {data.decode().strip()}" for rank, data in pieces if rank]
    assert [line for line in screen(*pieces) if "[1]" in line] == expected


def test_bars_of_two_rows_do_not_scroll_if_workers_draw_in_turn():
    logs = TWO_ROWS.replace(b"first", b"loss\nfirst")
    turns = [(0, TWO_ROWS), (1, TWO_ROWS)] * 3
    assert screen(*turns, (0, logs), *turns) == ["[0] loss", "[1] first", "[1] second"]
