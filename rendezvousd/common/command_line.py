"""The parts that the command lines of rendezvousd, rdzvrun and rdzvctl share."""

from __future__ import annotations

import argparse
import difflib
import sys
from collections.abc import Iterable
from typing import Any, NoReturn

import rendezvousd
from rendezvousd.common.text import one_line

SIMILAR = 0.76  # of two names; below it most suggestions are wrong


class OneLineError(Exception):
    """An error that quotes a user's input, which may have line breaks or invalid UTF-8. Its text has neither."""

    def __init__(self, text: str) -> None:
        super().__init__(one_line(text))


class ArgumentParser(argparse.ArgumentParser):
    """Raises `error_type` where argparse would print its usage and exit, so that each program prints one line."""

    error_type: type[Exception] = OneLineError

    def add_version(self) -> None:
        self.add_argument("--version", action=_Version, nargs=0, help="show the version and exit")

    def error(self, message: str) -> NoReturn:
        raise self.error_type(message)

    def _get_values(self, action: argparse.Action, arg_strings: list[str]) -> Any:
        """Refuse `--option=--`. Some versions of argparse return an empty list for it, where callers expect a text."""
        if action.option_strings and arg_strings == ["--"]:
            self.error(f"{action.option_strings[0]}: expected a value, not '--'")
        return super()._get_values(action, arg_strings)


class _Version(argparse.Action):
    """Reads the version only when it is asked for, because that is slow."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        sys.stdout.write(f"{parser.prog} {rendezvousd.__version__}\n")
        parser.exit()


def closest(name: str, known: Iterable[str]) -> str:
    """Return the known name that looks like a typing error away, for "did you mean"; empty: none does."""
    return next(iter(difflib.get_close_matches(name, list(known), n=1, cutoff=SIMILAR)), "")
