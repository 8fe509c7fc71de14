import json
import logging
import re

import pytest

from rdzv.compat.swallowed import log_swallowed, suppress


def test_an_ignored_error_is_logged_with_both_places(caplog):
    caplog.set_level(logging.DEBUG, "rdzv")
    with suppress(OSError, ValueError):
        json.loads("")
    (line,) = caplog.messages
    assert re.search(r"test_swallowed.py:\d+ \(raised at .*decoder.py:\d+\): .*JSONDecodeError: Expecting", line)


def test_an_except_block_logs_its_error(caplog):
    caplog.set_level(logging.DEBUG, "rdzv")
    try:
        int("x")
    except ValueError:
        log_swallowed()
    assert re.search(r"test_swallowed.py:\d+: ValueError", caplog.messages[0])


def test_other_errors_pass():
    with pytest.raises(KeyError), suppress(OSError):
        raise KeyError


def test_the_level_of_the_root_logger_prints_nothing(caplog):
    caplog.set_level(logging.NOTSET, "rdzv")
    caplog.set_level(logging.DEBUG)
    with suppress(KeyError):
        raise KeyError
    assert not caplog.messages


def test_an_error_without_a_text_is_still_ignored(caplog):
    class Unprintable(Exception):
        def __str__(self):
            raise RuntimeError

    caplog.set_level(logging.DEBUG, "rdzv")
    with suppress(Unprintable):
        raise Unprintable
    assert "Unprintable" in caplog.messages[0]
