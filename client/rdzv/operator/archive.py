"""`rdzvctl diagnose`: a file with all that a bug report needs, without secrets."""

from __future__ import annotations

import io
import os
import platform
import re
import tarfile
import time
from argparse import Namespace

import grpc
import msgspec

import rdzv
from rdzv.operator.accounts import read_accounts
from rdzv.operator.client import Client
from rdzv.operator.diagnosis import why_job
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.show import daemon_record, facts, last_job, visible_jobs
from rendezvousd.common.redaction import secret_values, without_secrets


def diagnose(client: Client, options: Namespace, printer: Printer) -> None:
    job = last_job(client, options.job)
    known = facts(client, job)
    files = {
        "why.json": why_job(known),
        "job.json": job,
        "jobs.json": visible_jobs(client),
        "events.json": known.events,
        "daemons.json": [daemon_record(answer) for answer in client.look(everywhere=True)],
        "versions.json": {
            "rdzvctl": rdzv.__version__,
            "python": platform.python_version(),
            "grpcio": grpc.__version__,
            "system": platform.platform(),
        },
    }
    if earlier := [account for account in read_accounts(client, job.id) if account.job.uid != job.uid]:
        files["earlier.json"] = earlier
    path = options.file or re.sub(r"[^\w.-]", "_", job.id) + ".tar.gz"
    try:
        with tarfile.open(path, "x:gz") as archive:
            for name, content in files.items():
                cleaned = without_secrets(msgspec.to_builtins(content), secret_values(os.environ))
                data = msgspec.json.format(msgspec.json.encode(cleaned))
                entry = tarfile.TarInfo(name)
                entry.size, entry.mtime = len(data), int(time.time())
                archive.addfile(entry, io.BytesIO(data))
    except FileExistsError:
        raise CtlError(ExitCode.USAGE, f"{path} exists: give another name with -o") from None
    except OSError as error:
        raise CtlError(ExitCode.FAILED, f"cannot write {path}: {error.strerror}") from None
    printer.text(f"{path} has the state and the events of {job.id}. Add the consoles of its launchers to a report.")
