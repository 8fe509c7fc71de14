"""`rdzvctl rescues`. It reads a folder or a bucket, and calls no daemon."""

from __future__ import annotations

import math
import re
import shlex
import signal
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.questions import confirm
from rdzv.rescue.saved import listing, own_checkpoints
from rdzv.rescue.saved.assembly import NeedsScript
from rdzv.rescue.saved.export import export as write_export
from rdzv.rescue.saved.listing import Missing, Rescue
from rdzv.rescue.storage.core.retention import DEAD_S
from rdzv.state.errors import Refused
from rendezvousd.common.durations import age_text
from rendezvousd.common.manual import page_path
from rendezvousd.common.text import listed, one_line, size_text

COLUMNS = ("STEP", "AGE", "SIZE", "WHOLE", "RUN ID", "STATE", "TO CONTINUE", "COMMAND")
IN_USE = f"its job still trains. A job that was killed counts as stopped after {age_text(DEAD_S)}"


def show(options: Namespace, printer: Printer) -> None:
    def warn(why: str) -> None:
        line = f"the search was cut, so rescues may be missing: {why}. Name the job's output folder or its --rescue-dir"
        sys.stderr.write(f"rdzvctl: {one_line(line)}\n")

    with _failing("list", options.place):
        found = [training.describe() for training in listing.trainings_in(options.place, warn)]
    found = [rescue for rescue in found if rescue.size_bytes or rescue.is_whole or rescue.is_training]
    found.sort(key=lambda rescue: math.inf if rescue.age_s is None else rescue.age_s)
    if printer.for_programs or printer.form == "name":
        # JSON cannot hold a path that is not UTF-8.
        found = [replace(rescue, path=rescue.path.encode(errors="backslashreplace").decode()) for rescue in found]
        printer.records(found, columns=(), rows=[[rescue.path] for rescue in found])
    elif found:
        Printer("wide").table(COLUMNS, list(map(_row, found)))  # a path must stay whole
    else:
        printer.text("No rescue was found. Name the job's output folder or its --rescue-dir.")


def remove(options: Namespace, printer: Printer) -> None:
    with _failing("remove", options.path):
        training = listing.training_at(options.path)
        rescue = training.describe()
        if rescue.is_training:
            raise Refused(IN_USE)
        step = "" if rescue.step is None else f"step {rescue.step}, "
        question = f"remove the rescue {rescue.path} ({step}{size_text(rescue.size_bytes)})"
        if checkpoint := training.replaced_checkpoint():
            question += f" with the script's own earlier checkpoint {checkpoint}"
        confirm(options, one_line(question))
        if training.is_in_use():
            raise Refused(IN_USE)
        training.remove()
    printer.text(f"{rescue.path} is removed.", wraps=False)


def export(options: Namespace, printer: Printer) -> None:
    if "://" in options.out:
        raise CtlError(ExitCode.USAGE, "OUT must be a path on this host")
    with _failing("export", options.path), _exiting_on_signals(), _progress_bar() as advance:
        training = listing.training_at(options.path)
        record = training.record()
        advice = _advice(record, training.path)
        try:
            done = write_export(training, Path(options.out), with_optimizer=options.optimizer, show=advance)
        except NeedsScript as why:
            raise Refused(f"{why}. {advice}") from None
    printer.text(f"Step {done.step} is in {options.out}.", wraps=False)
    if done.lacking:
        kinds = dict.fromkeys(re.sub(r"(?<=\.)\d+(?=\.)", "*", key) for key in done.lacking)
        printer.text(
            f"The snapshot lacks {len(done.lacking)} of the weights, such as frozen ones: {', '.join(kinds)}. "
            "Load the export into the script's model with strict=False."
        )
    if done.lacks_config:
        printer.text("One file has no config.json. For from_pretrained(), export to a folder, without --optimizer.")
    if done.uneven:
        printer.text(f"The ranks differ in {listed(done.uneven)}, and the export has the values of the first one.")
    if done.others:
        printer.text(f"The snapshot also has {listed(done.others)}, which the export leaves out. {advice}", wraps=False)
    if difference := own_checkpoints.difference(record, done.keys, has_own_save=done.has_own_save):
        printer.text(f"{difference}. {advice}", wraps=False)


def _advice(record: Mapping[str, Any], path: str) -> str:
    """Return how the script itself can export a step. A rescue point has no identity."""
    option = f"--rescue-from={shlex.quote(path)}"
    is_loop = record.get("identity", {}).get("settings", {}).get("the trainer") == "a loop"
    if is_loop or "saved_after" in record:
        page = page_path("rescue/continue-or-export.md")
        return f"Run the job with --rescue {option}, and let the script save as in {page}"
    return f"To get the trainer's own checkpoint, run the job with {option} --rescue-export=DIR"


def _row(rescue: Rescue) -> list[str]:
    return [
        "-" if rescue.step is None else str(rescue.step),
        "-" if rescue.age_s is None else age_text(rescue.age_s),
        size_text(rescue.size_bytes),
        "yes" if rescue.is_whole else "no",
        rescue.run_id or "-",
        "trains" if rescue.is_training else "stopped",
        f"--rescue-from={shlex.quote(rescue.path)}",
        rescue.command or "-",
    ]


@contextmanager
def _failing(verb: str, place: str) -> Iterator[None]:
    if "://" in place and not re.fullmatch(r"(s3|gs|az)://[^@?#]+", place):  # it may have a password
        raise CtlError(ExitCode.USAGE, "expected a path, or a URL with s3, gs or az and without credentials")
    try:
        yield
    except (Refused, OSError, MemoryError) as error:
        line = f"cannot {verb} {place}: {str(error) or 'this host lacks the memory'}"
        raise CtlError(ExitCode.NOT_FOUND if isinstance(error, Missing) else ExitCode.FAILED, one_line(line)) from None


@contextmanager
def _exiting_on_signals() -> Iterator[None]:
    """An exception removes the partial output."""
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]
    for number in numbers:
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


@contextmanager
def _progress_bar() -> Iterator[Callable[[int, int], None]]:
    if not sys.stderr.isatty():
        yield lambda *_: None
        return
    from rich import console, progress

    columns = progress.BarColumn(), progress.DownloadColumn(), progress.TimeRemainingColumn()
    with progress.Progress("exporting", *columns, console=console.Console(stderr=True), transient=True) as bar:
        task = bar.add_task("", total=None)
        yield lambda count, total: bar.update(task, advance=count, total=total)
