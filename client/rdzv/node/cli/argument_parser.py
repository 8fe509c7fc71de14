"""The base class for the command lines of rdzvrun and rdzvctl."""

from __future__ import annotations

import argparse
from typing import Any


class ArgumentParser(argparse.ArgumentParser):
    """Refuses `--option=--`. Some versions of argparse return an empty list for it, where callers expect a string."""

    def _get_values(self, action: argparse.Action, arg_strings: list[str]) -> Any:
        if action.option_strings and arg_strings == ["--"]:
            self.error(f"{action.option_strings[0]}: expected a value, not '--'")
        return super()._get_values(action, arg_strings)
