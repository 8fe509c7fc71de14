"""Parse the command line of rdzvrun into texts, and find the training script in it. options.py interprets the texts."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

from rdzv.node.cli import other_launchers
from rdzv.node.cli.help_texts import DESCRIPTION, EPILOG, EXIT_CODES, SHORT_HELP
from rdzv.node.cli.option_row import Argument
from rdzv.node.cli.option_table import ARGUMENTS, GROUPS
from rdzv.node.cli.rdzv_conf import KEYS
from rdzv.node.cli.values import QuotedValueError
from rendezvousd.common.command_line import ArgumentParser, OneLineError, closest
from rendezvousd.common.manual import page_path
from rendezvousd.common.values import boolean

T = TypeVar("T")


class UsageError(OneLineError):
    """The command line is wrong. The text is one line with the problem, its reason and a remedy."""


_HELP = ("-h", "--help", "--help-all")
_MANUAL = "reference/rdzvrun.md"
_FLAG = {"action": "store_const", "const": "1"}
_NEGATIVE_NUMBER = re.compile(r"-\d+|-\d*\.\d+")


@dataclass(frozen=True, slots=True)
class GivenText:
    """One text, and where it was given: "--nnodes" or "PET_NNODES"."""

    text: str
    source: str

    def refuse(self, why: str) -> NoReturn:
        raise UsageError(f"{self.source}={self.text}: {why}")

    def read(self, reader: Callable[[str], T]) -> T:
        """Return the value. Raises UsageError."""
        try:
            return reader(self.text)
        except QuotedValueError as error:
            raise UsageError(f"{self.source}: {error}") from None
        except ValueError as error:
            self.refuse(str(error))


@dataclass(frozen=True, slots=True)
class CommandLine:
    given: Mapping[str, GivenText]  # by dest; a flag has "1" or "0"
    script: str
    script_args: tuple[str, ...]

    def fields(self) -> dict[str, Any]:
        """Return the values of all given options whose row has a reader, by their field in `Options`."""
        rows = ((ARGUMENTS[dest], given) for dest, given in self.given.items())
        return {row.field: given.read(row.read) for row, given in rows if row.read is not None}

    def take(self, dest: str, default: T, reader: Callable[[str], T]) -> T:
        """Return the value of an option whose row has no reader."""
        found = self.given.get(dest)
        return default if found is None else found.read(reader)

    def flag(self, dest: str) -> bool:
        return self.take(dest, False, boolean)

    def text(self, dest: str) -> str:
        """Return the text without surrounding space, or "" if none was given."""
        found = self.given.get(dest)
        return "" if found is None else found.text.strip()


def read(argv: Sequence[str], environ: Mapping[str, str]) -> CommandLine:
    """Separate options, script and the script's arguments. Raises UsageError, and SystemExit for -h, --help,
    --version and --print-completion."""
    head, script, tail = _split(argv)
    parsed = vars(parser().parse_args(head))
    parsed.update({dest: ",".join(texts) for dest, texts in parsed.items() if ARGUMENTS[dest].is_list})
    if "print_completion" in parsed:
        _print_completion(GivenText(parsed["print_completion"], "--print-completion"))
    if "wrap" in parsed and script is None:
        raise UsageError("--wrap expects a command: rdzvrun [options] --wrap accelerate launch train.py")
    if "self_test" in parsed and "wrap" not in parsed:
        script = _self_test(parsed, script)
    if script is None:
        raise UsageError("no training script: expected rdzvrun [options] script.py [arguments]; see rdzvrun --help")
    given = {dest: GivenText(text, f"--{ARGUMENTS[dest].name}") for dest, text in parsed.items()}
    for dest, argument in ARGUMENTS.items():
        text = environ.get(argument.environment, "") if argument.variable else ""
        if text and dest not in given:
            given[dest] = GivenText(text, argument.environment)
    return CommandLine(given, script, tuple(tail))


def _print_completion(shell: GivenText) -> NoReturn:
    import shtab

    if shell.text not in shtab.SUPPORTED_SHELLS:
        shell.refuse(f"expected {', '.join(shtab.SUPPORTED_SHELLS)}")
    completed = parser()
    script = completed.add_argument("script", nargs=argparse.REMAINDER, help="the script and its arguments")
    script.complete = shtab.FILE  # type: ignore[attr-defined]  # shtab reads it
    sys.stdout.write(shtab.complete(completed, shell.text) + "\n")
    raise SystemExit


def _self_test(parsed: dict[str, str], script: str | None) -> str:
    """Return the script of the self-test, and let Python run it whatever the other options say."""
    from importlib import resources

    if script is not None:
        raise UsageError(f"--self-test takes the place of the script: leave {script} out")
    parsed.update(module="0", no_python="0")
    return str(resources.files("rdzv").joinpath("node/self_test/worker.py"))


def _split(argv: Sequence[str]) -> tuple[list[str], str | None, Sequence[str]]:
    """Return the options, the script, and its arguments. Everything after the script belongs to the script."""
    head: list[str] = []
    at = 0
    while at < len(argv):
        token = argv[at]
        if token == "--":
            rest = argv[at + 1 :]
            return head, rest[0] if rest else None, rest[1:]
        if not token.startswith("-") or token == "-":
            return head, token, argv[at + 1 :]
        token = _spelled_out(token)
        head.append(token)
        at += 1
        if _wants_next(token):
            if at == len(argv) or _looks_like_option(argv[at]):
                raise UsageError(f"{token} expects a value: {token} {_find(token).value}")
            head.append(argv[at])
            at += 1
    return head, None, ()


def _spelled_out(token: str) -> str:
    """Return the option with its full name. torchrun accepts any prefix that is unique among its own options, and
    public scripts use this. So our own options do not count here. Raises UsageError."""
    name, equals, value = token.partition("=")
    options = ARGUMENTS.values()
    if not name.startswith("--") or name in _HELP or any(name in option.spellings for option in options):
        return token
    found = [o for o in options if not o.ours and any(spelling.startswith(name) for spelling in o.spellings)]
    if len(found) > 1:
        raise UsageError(f"{name} may be {' or '.join(f'--{option.name}' for option in found)}: write it out")
    return f"--{found[0].name}{equals}{value}" if found else token


def _wants_next(token: str) -> bool:
    """Return whether the next token is the value of the option `token`."""
    if token in (*_HELP, "--version"):
        return False
    has_value = "=" in token if token.startswith("--") else len(token) > 2
    return _find(token).value is not None and not has_value


def _find(token: str) -> Argument:
    if advice := other_launchers.advice(token):
        raise UsageError(advice)
    name = token.partition("=")[0] if token.startswith("--") else token[:2]
    for argument in ARGUMENTS.values():
        if name in argument.spellings or name == argument.short:
            if argument.value is None and name != token:
                raise UsageError(f"{token}: {name} takes no value")
            return argument
    raise UsageError(_unknown(token))


def _unknown(token: str) -> str:
    name = token.partition("=")[0]
    close = closest(name.strip("-").replace("_", "-"), (a.name for a in ARGUMENTS.values()))
    if close:
        return f"unknown option {name}: did you mean --{close}?"
    return f"unknown option {name}: see --help-all; options of the training script go after the script"


def _looks_like_option(token: str) -> bool:
    return token.startswith("-") and token != "-" and " " not in token and not _NEGATIVE_NUMBER.fullmatch(token)


# ------------------------------------------------------------------------------------------------ argparse


class _Parser(ArgumentParser):
    error_type = UsageError


class _ShortHelp(argparse._HelpAction):  # from this class, shtab knows that no value and no other option follows
    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        sys.stdout.write(SHORT_HELP.format(exit_codes=EXIT_CODES, manual=page_path(_MANUAL)))
        parser.exit()


def _keys() -> str:
    """Return the keys of --rdzv-conf, one per line."""
    return "\n".join(f"  {key.name:<19} {key.help}" for key in KEYS.values() if key.help)


def parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="rdzvrun",
        usage="rdzvrun [options] script.py [arguments of the script]\n       rdzvrun [options] --wrap COMMAND ...",
        description=DESCRIPTION,
        epilog=EPILOG.format(keys=_keys(), exit_codes=EXIT_CODES, manual=page_path(_MANUAL)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
        argument_default=argparse.SUPPRESS,
        add_help=False,
    )
    parser.add_argument("-h", "--help", action=_ShortHelp, help="show the most used options and exit")
    parser.add_argument("--help-all", action="help", help="show this help and exit")
    parser.add_version()
    for title, arguments in GROUPS.items():
        group = parser.add_argument_group(title)
        for argument in arguments:
            flags = [argument.short] if argument.short else []
            flags.append(f"--{argument.name}")
            kind: dict[str, Any] = {"metavar": argument.value} if argument.value else _FLAG
            if argument.is_list:
                kind["action"] = "append"
            group.add_argument(*flags, dest=argument.dest, help=argument.help, **kind)
            for spelling in argument.spellings[1:]:  # with underscores, and without a line in the help
                group.add_argument(spelling, dest=argument.dest, help=argparse.SUPPRESS, **kind)
    return parser


def broken_line(last_word: str) -> str:
    """Return a line about the trace of a broken launch file, of which the shell complains only after the job, if at
    all. Empty: there is none."""
    if last_word.endswith("\r"):
        return "the last argument ends with a carriage return; convert the Windows line ends of the launch file"
    if last_word in (" ", "\t"):
        return "the last argument is a blank; if it follows a backslash, the next lines of the launch file are lost"
    return ""
