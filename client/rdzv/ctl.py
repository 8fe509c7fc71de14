"""The command `rdzvctl`."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

from rdzv.net.channels import RESOLVER
from rdzv.net.credentials import certificate_warnings
from rdzv.operator.command_line import parse
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.safe_text import paragraph

OF_THE_PAST = ("cordon", "jobs", "why", "status", "events", "logs", "store")  # these show what a daemon has stored


def main() -> int:
    """Run the command that was typed, and return its exit code."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `rdzvctl events | head` ends silently
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    os.environ.setdefault(*RESOLVER)
    try:
        return run(sys.argv[1:], os.environ)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def run(argv: Sequence[str], environ: Mapping[str, str]) -> int:
    """Run a command, and return its exit code."""
    try:
        options = parse(argv, environ)
        sys.stderr.writelines(f"rdzvctl: warning: {text}\n" for text in certificate_warnings({}, environ))
        return _run(options)
    except CtlError as failure:
        sys.stderr.write(f"rdzvctl: {failure.text}\n")
        return failure.code


def _run(options: Any) -> int:
    from rdzv.operator.printer import Printer

    module, _, function = options.run.partition(".")
    package = "rdzv.rescue.saved" if options.command == "rescues" else "rdzv.operator"
    command: Callable[..., ExitCode | None] = getattr(import_module(f"{package}.{module}"), function)
    if options.command == "rescues":
        return command(options, Printer(options.format)) or ExitCode.DONE
    from rdzv.operator import finding, job_list, recorded

    if options.command == "jobs" and (jobs := finding.own_jobs(options)):
        job_list.print_jobs(jobs, options, Printer(options.format))
        return ExitCode.DONE
    if (client := finding.find_record(options)) is None:
        found = finding.find(options)
        client = found.client(getattr(options, "job", None) or "", may_be_node=options.command == "why")
    code = ExitCode.DONE
    try:
        return (code := command(client, options, Printer(options.format)) or ExitCode.DONE)
    except CtlError as failure:
        if failure.code is ExitCode.UNREACHABLE and not options.has_endpoint and recorded.read(count=1):
            raise CtlError(failure.code, f"{failure.text} `rdzvctl jobs --all` lists your ended jobs.") from None
        code = failure.code
        raise
    finally:
        name = options.job if options.has_endpoint and options.command in finding.OF_RECORDS else None
        if code is ExitCode.UNREACHABLE and name and recorded.read(name):
            sys.stderr.write("rdzvctl: a job of this name has left a record here; to read it, give no endpoint\n")
        if client.missing_state and options.command in OF_THE_PAST:
            sys.stderr.write(f"rdzvctl: warning: {paragraph(client.missing_state)}\n")
        client.close()


if __name__ == "__main__":
    sys.exit(main())
