"""Find the daemon that a command means: at the given endpoint, at the default port, or by a launcher's note.

The record of an ended job stands for the daemon that the job has hosted.
"""

from __future__ import annotations

import contextlib
import os
import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from rdzv.net import credentials, job_notes
from rdzv.net.arbiters import Rendezvous, format_place, parse_place
from rdzv.net.endpoints import is_loopback
from rdzv.net.job_notes import Note
from rdzv.operator import job_list, recorded
from rdzv.operator.accounts import read_accounts
from rdzv.operator.client import Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.records import Job
from rdzv.operator.show import list_jobs, missing
from rendezvousd.common.text import listed

OF_HOSTS = ("cordon", "uncordon")  # these change more than a job, so only the note of `rdzvrun --hosts` serves them
OF_CLUSTER = (*OF_HOSTS, "token")
OF_NODE = ("remove", "drain")  # these change a job, and need not name it
OF_RECORDS = ("why", "status", "events", "logs", "goodput")
LIVE = ("waiting", "running")
NAMES_MAX = 10


@dataclass(frozen=True, slots=True)
class Found:
    """A daemon with the job of a note, or the daemon at the endpoint of the command."""

    place: Rendezvous
    note: Note | None = None
    is_guess: bool = False  # the place is a default of rdzvctl, or of the launcher

    @property
    def run_id(self) -> str:
        return "" if self.note is None else self.note.run_id

    def client(self, run_id: str = "", *, may_be_node: bool = False) -> Client:
        if self.note is None:
            return Client(self.place, run_id, may_be_node=may_be_node, is_guess=self.is_guess)
        if not self.note.is_own:
            return Client(self.place, self.run_id, is_guess=self.is_guess)
        # The user's files of tokens and certificates are for another daemon.
        token = self.note.token or os.environ.get(credentials.TOKEN, "")
        return Client(self.place, self.run_id, environ={credentials.TOKEN: token})

    def jobs(self, read: Callable[[Client], list[Job]] = list_jobs) -> list[Job]:
        """Return the job of the note, or else all jobs that the daemon shows."""
        with contextlib.closing(self.client()) as client, contextlib.suppress(CtlError):
            return [job for job in read(client) if self.run_id in ("", job.id)]
        return []

    def answers(self) -> bool:
        with contextlib.closing(self.client()) as client:
            try:
                return any(answer.view is not None for answer in client.look())
            except CtlError:  # it refuses this user
                return True


def _of_notes() -> list[Found]:
    found = []
    notes = job_notes.read_all()
    own = {(note.run_id, note.endpoint.rpartition(":")[2]) for note in notes if note.is_own}
    for note in notes:
        if not note.is_own and (note.run_id, note.endpoint.rpartition(":")[2]) in own:
            continue  # a node of `rdzvrun --hosts` on the command's machine, whose note has the token
        with contextlib.suppress(ValueError):  # a launcher of a later release may know other kinds of endpoints
            found.append(Found(parse_place(note.endpoint), note, note.is_guess))
    return found


def _is_same(one: Rendezvous, other: Rendezvous) -> bool:
    if not isinstance(one, Sequence) or not isinstance(other, Sequence):
        return one == other
    local = [{endpoint.port for endpoint in place if is_loopback(endpoint.host)} for place in (one, other)]
    return one == other or bool(local[0] & local[1])


def _beyond(default: Found, noted: list[Found]) -> list[Found]:
    """Return the jobs of notes that the default endpoint does not show, or only with the token of their note."""
    return [job for job in noted if (job.note and job.note.token) or not _is_same(job.place, default.place)]


def find(options: Namespace) -> Found:
    """Return the daemon for this command. If it is that of a note, `options.job` becomes its job. Raises
    CtlError."""
    given, noted = Found(options.endpoints, is_guess=not options.has_endpoint), _of_notes()
    if not options.has_endpoint and options.command in OF_HOSTS and (found := _with_host(options.host, given, noted)):
        return found
    if options.has_endpoint or options.command in OF_CLUSTER:
        own = (job for job in noted if job.note is not None and job.note.is_own)
        return next((job for job in own if _is_same(job.place, given.place)), given)
    chosen = _choose(options, given, _beyond(given, noted))
    if chosen.run_id and getattr(options, "job", "") is None:
        options.job = chosen.run_id
    return chosen


def _with_host(host: str | None, default: Found, noted: list[Found]) -> Found | None:
    """Return the daemon of a command's job on this host. None: there is none, or a daemon at the default port."""
    hosts_of = [(job, job.note.hosts) for job in noted if job.note is not None and job.note.hosts]
    matches = [job for job, hosts in hosts_of if host in hosts] or [
        job for job, _ in hosts_of if job.note and job.note.is_own
    ]
    if not matches or default.answers():
        return None
    if len({format_place(job.place) for job in matches}) > 1:
        choices = [f"--endpoint={format_place(job.place)} ({job.run_id})" for job in matches]
        raise CtlError(ExitCode.USAGE, f"several jobs run on this machine: give one of {listed(choices, NAMES_MAX)}")
    return matches[0]


def _choose(options: Namespace, default: Found, noted: list[Found]) -> Found:
    """The daemon at the default port wins for the jobs that it serves, and without a name if it has a live one."""
    name = getattr(options, "job", None)
    served = {job.id: job.state for job in default.jobs()} if noted else {}
    noted = [job for job in noted if served.get(job.run_id) not in LIVE]
    if not noted or any(state in LIVE and name in (None, run_id) for run_id, state in served.items()):
        return default
    matches = [job for job in noted if name in (None, job.run_id)]
    if not matches and (options.command == "wait" or default.answers()):
        return default  # the job may have ended there, or may still begin
    if not matches and options.command == "why" and len(noted) == 1:
        return noted[0]  # it may be the name of a node
    if not matches:
        raise missing(str(name), "job", jobs=sorted({job.run_id for job in noted}))
    if name is None and options.command not in OF_NODE:
        matches = [job for job in matches if job.note is not None and job.note.is_here] or matches
    if name is None and options.command == "why" and len(matches) > 1:
        return min(matches, key=lambda found: min((job.age_s for job in found.jobs()), default=float("inf")))
    if len(matches) == 1:
        return matches[0]
    choices = [f"{job.run_id} (--endpoint={format_place(job.place)})" for job in matches]
    what = "several jobs run on this machine" if name is None else f"several jobs have the id {name!r}"
    raise CtlError(ExitCode.USAGE, f"{what}: name one of {listed(choices, NAMES_MAX)}")


def find_record(options: Namespace) -> Client | None:
    """Return the records for this command, and set `options.job`. None: it means a job that a daemon has.

    A live job wins, except that `why` without a name takes a job that has begun later. Of ended jobs, the last wins.
    """
    if options.has_endpoint or options.command not in OF_RECORDS or getattr(options, "follow", False):
        return None
    name = options.job or ""
    noted = [found for found in _of_notes() if name in ("", found.run_id)]
    takes_newest = not name and options.command == "why"
    if (noted and not takes_newest) or not (accounts := recorded.read(name, None if name else 1)):
        return None
    last = recorded.job_of(accounts[0])
    began_s = accounts[0].ended_unix_s - last.age_s
    default = Found(options.endpoints, is_guess=True)
    for job in (*default.jobs(partial(_known, name)), *(job for found in noted for job in found.jobs())):
        if (job.uid == last.uid and job.state not in LIVE) or name not in ("", job.id):
            continue
        if job.ended_unix_s is None and (not takes_newest or job.uid == last.uid or time.time() - job.age_s > began_s):
            return None
        if (job.ended_unix_s or 0.0) > accounts[0].ended_unix_s:
            return None
    if not name and getattr(options, "since", None) is not None:
        return None if default.answers() else recorded.RecordedClient(recorded.read())
    options.job = last.id
    return recorded.RecordedClient(accounts if name else recorded.read(last.id) or accounts)


def _known(name: str, client: Client) -> list[Job]:
    return [*list_jobs(client), *(account.job for account in read_accounts(client, name))]


def own_jobs(options: Namespace) -> list[Job]:
    """Return the jobs at the default port, and those of the notes and the records. Empty: these add nothing for this
    command."""
    if options.has_endpoint:
        return []
    default, noted = Found(options.endpoints, is_guess=True), _of_notes()
    read = partial(job_list.read, options=options)
    jobs = [job for found in _beyond(default, noted) for job in found.jobs(read)]
    ended = list(map(recorded.job_of, recorded.read())) if job_list.has_ended_jobs(options) else []
    if not jobs and not ended:
        return []
    scripts = {found.run_id: found.note.script for found in noted if found.note is not None}
    served = [
        replace(job, script=scripts.get(job.id, "")) if job.state in LIVE else job
        for job in (*default.jobs(read), *jobs)
    ]
    live = {job.uid for job in served if job.state in LIVE}  # also if no lock shows it
    return job_list.in_order([*served, *(job for job in ended if job.uid not in live)])
