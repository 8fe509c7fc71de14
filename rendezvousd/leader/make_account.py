"""Make the account of a job that is over, and its page."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import msgspec
from google.protobuf.message import Message

from rendezvousd.common.accounts import Account
from rendezvousd.common.redaction import without_secrets
from rendezvousd.common.text import only_error
from rendezvousd.core.job import Job
from rendezvousd.engine.actor import Engine
from rendezvousd.http import rounds, shown
from rendezvousd.rpc.events import event_pb
from rendezvousd.rpc.views import last_view
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.accounts import whole_pb

EXCEPTION_CHARS = 300  # in a list of jobs
NAMES = ("id", "run_id", "job_uid", "node_name", "script")  # fields that keep their text; the script has no secrets


def account_of(engine: Engine, job: Job, why_over: str = "", ended_unix_s: float = 0.0, *, script: str = "") -> Account:
    """Return the account of a job. `why_over` and `ended_unix_s` are for a job without an outcome."""
    view = last_view(engine, job)
    view.script = script
    if job.ending is None:
        _mark_over(view, why_over)
        view.ended_unix_ms = int(ended_unix_s * 1000)
    events = map(event_pb, engine.history.of(job))
    message = pb.Account(job=view, events=events, ended_unix_ms=view.ended_unix_ms)
    timeline = engine.history.timeline(job)
    causes = {number: rounds.details(timeline, str(number), with_stacks=True) for number in timeline.rounds}
    page = page_of(engine, job, view)
    return Account(
        run_id=job.run_id,
        job_uid=job.uid,
        ended_unix_s=view.ended_unix_ms / 1000,
        summary=_summary(view),
        message=zlib.compress(message.SerializeToString()),
        page=zlib.compress(page),
        causes=zlib.compress(shown.encode(causes)),
        lines=engine.history.last_words(job).lines,
        users=job.identity.users,
    )


def cleaned(account: Account, secrets: Sequence[str]) -> Account:
    """Return an account without `secrets`, and without anything that looks like a password or a token."""

    def clean_json(data: bytes) -> bytes:
        value = without_secrets(msgspec.json.decode(zlib.decompress(data)), secrets, NAMES)
        return zlib.compress(msgspec.json.encode(value))

    message, lines = whole_pb(account), pb.GetLogsReply.FromString(account.lines)
    _clean(message, secrets)
    _clean(lines, secrets)
    return msgspec.structs.replace(
        account,
        message=zlib.compress(message.SerializeToString()),
        summary=_summary(message.job),
        page=clean_json(account.page),
        causes=clean_json(account.causes),
        lines=lines.SerializeToString(),
    )


def _clean(message: Message, secrets: Sequence[str]) -> None:
    for field, value in message.ListFields():
        if field.name in NAMES:
            continue
        if isinstance(value, str):
            setattr(message, field.name, without_secrets(value, secrets))
        elif isinstance(value, Message):
            _clean(value, secrets)
        elif field.type == field.TYPE_STRING:
            value[:] = without_secrets(list(value), secrets)
        elif field.type == field.TYPE_MESSAGE:
            for item in value:
                if isinstance(item, Message):  # a map yields its keys
                    _clean(item, secrets)


def _summary(view: pb.JobView) -> bytes:
    """Reduce a view to what a list of jobs needs, and return it."""
    for field in ("nodes", "descriptions", "break_cause"):
        view.ClearField(field)
    if view.ended.root_cause.HasField("failure"):
        exception = only_error(view.ended.root_cause.failure.text, EXCEPTION_CHARS)
        view.ended.root_cause.failure.CopyFrom(pb.Failure(text=exception))
    return view.SerializeToString()


def _mark_over(view: pb.JobView, why: str) -> None:
    view.phase = pb.JOB_ENDED
    view.ended.outcome = pb.OUTCOME_CLOSED
    view.explain = why
    if view.break_cause.text:
        view.explain += f"; the last round broke because {view.break_cause.text}"
    for node in view.nodes:
        node.state = "ended"
    view.ClearField("waits_for")
    view.ClearField("left_ms")


def page_of(engine: Engine, job: Job, view: pb.JobView, **more: Any) -> bytes:
    history = engine.history
    more |= shown.beyond_view(job, history)
    return shown.job_with_nodes(view.SerializeToString(), history.time_spent(job), history.of(job), more)
