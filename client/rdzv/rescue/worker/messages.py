"""The messages that a worker sends to its launcher under `--rescue`, and their form on the socket."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from rendezvousd.common.text import cut, one_line

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

TEXT_MAX = 8000  # bytes of a text for people


@dataclass(frozen=True)
class Message:
    """The base of all messages. A `training` is the path of its files without their endings."""


# ---------------------------------------------------------------------------------------------------- the resume


@dataclass(frozen=True)
class Uses(Message):
    """The worker keeps its rescues at this path."""

    training: str
    is_read_next: bool = False  # it reads its rescue only after this message; False for a rescue point


@dataclass(frozen=True)
class Resumes(Message):
    """The training continues from a rescue, or from a checkpoint that the script has not chosen."""

    training: str
    is_from_rescue: bool = False
    step: int = 0  # the saved step; 0: unknown


@dataclass(frozen=True)
class Continues(Message):
    """The worker has a saved state of this training. Unlike `Resumes`, this is also sent for a named one."""

    training: str
    has_ended: bool = False  # so its steps are only repeated


@dataclass(frozen=True)
class Exported(Message):
    """The checkpoint of `--rescue-export` is complete."""

    path: str


@dataclass(frozen=True)
class Refuses(Message):
    """The worker cannot do what an option asks for, and waits to be stopped."""

    why: str


@dataclass(frozen=True)
class NotResumed(Message):
    """This round does not continue from the last rescue."""

    why: str


@dataclass(frozen=True)
class Unfit(Message):
    """The worker is about to fail, because it cannot continue from its rescue."""

    why: str


@dataclass(frozen=True)
class Unread(Message):
    """The worker must not train without a step that it cannot read, and waits to be stopped."""

    why: str


@dataclass(frozen=True)
class Diverged(Message):
    """The script has moved its position to a checkpoint that is not finite. The worker waits to be stopped."""

    why: str


@dataclass(frozen=True)
class InDoubt(Message):
    """Neither a resume nor a plain start would help. The worker waits to be stopped."""

    why: str


@dataclass(frozen=True)
class Checked(Message):
    """The worker has compared its repeated steps with their records."""

    extent: int  # grows with what was compared; 0: nothing was; negative: there is a difference
    line: str = ""


@dataclass(frozen=True)
class Differs(Message):
    """The alert about a doubt in spite of which `--rescue-inexact` trains on."""

    line: str


@dataclass(frozen=True)
class Probed(Message):
    """The worker has made the update of a probe, and waits to be killed."""


# ---------------------------------------------------------------------------------------------------- the training


@dataclass(frozen=True)
class Armed(Message):
    """The worker is in a training that can be rescued."""

    training: str


@dataclass(frozen=True)
class Sharded(Message):
    """That training copies its steps into slots. Without this message, a survivor writes the last one."""


@dataclass(frozen=True)
class Advanced(Message):
    """The worker has made its first new step in that training."""


@dataclass(frozen=True)
class Copied(Message):
    """All ranks have copied a new step, for the first time in this round."""


@dataclass(frozen=True, kw_only=True)
class Snapshots(Message):
    """The saved steps, and the job's promise. The first worker of each node sends this after each decision."""

    in_memory: int = 0  # the step of the newest whole snapshot; 0: none
    in_folder: int = 0
    beyond_host: int = 0  # the newest step that survives the death of any one host; 0: none
    finished: int = 0  # the sender's newest step, counted like the others; 0: unknown
    promised_steps: int = 0  # the most that a dead worker repeats, with the interrupted one
    promised_host_s: float | None = None  # the most that a dead host costs; 0: as a dead worker; None: no promise
    reading_s: float = 0.0  # for which a resume would read data again
    why: str = ""  # the latest steps are not saved; empty: they are
    interval_s: float = 0.0  # from one saved step to the next; 0: the job has no interval now
    cost_s: float = 0.0  # of a saved step; 0: unknown
    is_local: bool = False  # the nodes share no folder
    pause_s: float = 0.0  # for which the present write may keep the job from saving steps, as it has said


@dataclass(frozen=True)
class SnapshotsEnd(Message):
    """The training makes no more snapshots."""


@dataclass(frozen=True)
class Interrupted(Message):
    """An exception has left the training, so it has not ended."""


@dataclass(frozen=True)
class Disarmed(Message):
    """The worker has left its training, or trains on without a rescue."""

    has_given_up: bool = False
    why: str = ""  # it has given up


# ---------------------------------------------------------------------------------------------------- the failure


@dataclass(frozen=True)
class Victim(Message):
    """The script has failed, and the worker stays alive for the rescue."""

    traceback: str


@dataclass(frozen=True)
class Holds(Message):
    """The reply to `hold` of a worker that can write this step."""

    step: int


@dataclass(frozen=True)
class HoldsNothing(Message):
    """The reply to `hold` of any other worker."""

    why: str = ""  # empty: nothing would be lost


@dataclass(frozen=True)
class Writes(Message):
    """The write of a rescue makes progress."""

    written_bytes: int
    line: str


@dataclass(frozen=True)
class Saved(Message):
    """The step is saved, after `write` or for a stop."""

    step: int
    line: str = ""  # empty: the launcher prints nothing


@dataclass(frozen=True)
class Failed(Message):
    """The write of a rescue has failed."""

    line: str
    is_hopeless: bool = False  # the state itself is at fault, so no other node can succeed


# ---------------------------------------------------------------------------------------------------- vitals


@dataclass(frozen=True)
class Vital(Message):
    """Only a launcher that sets `Word.BAD_NUMBERS` knows these. rendezvousd.common.vitals explains their fields."""


@dataclass(frozen=True)
class Alert(Vital):
    kind: str
    line: str


@dataclass(frozen=True, kw_only=True)
class ReplicaSum(Vital):
    rank: int
    step: int
    group: int = 0
    value: int = 0
    heals: bool = False


@dataclass(frozen=True, kw_only=True)
class RefusedUpdate(Vital):
    rank: int
    step: int
    is_origin: bool = False
    batch: str = ""
    line: str = ""


# ---------------------------------------------------------------------------------------------------- the socket


class _Form(NamedTuple):
    """The word of a message, and the names of the attributes that are sent as `number` and as `text`."""

    word: str
    number: str = ""
    text: str = ""


_FORMS: dict[type[Message], _Form] = {
    Uses: _Form("uses", number="is_read_next", text="training"),
    Resumes: _Form("resumes", number="is_from_rescue", text="training"),
    Continues: _Form("continues", number="has_ended", text="training"),
    Exported: _Form("exported", text="path"),
    Refuses: _Form("refuses", text="why"),
    NotResumed: _Form("not resumed", text="why"),
    Unfit: _Form("unfit", text="why"),
    Unread: _Form("unread", text="why"),
    Diverged: _Form("diverged", text="why"),
    InDoubt: _Form("in doubt", text="why"),
    Checked: _Form("checked", number="extent", text="line"),
    Differs: _Form("differs", text="line"),
    Probed: _Form("probed"),
    Armed: _Form("armed", text="training"),
    Sharded: _Form("sharded"),
    Advanced: _Form("advanced"),
    Copied: _Form("copied"),
    Snapshots: _Form("snapshots"),
    SnapshotsEnd: _Form("snapshots end"),
    Interrupted: _Form("interrupted"),
    Disarmed: _Form("disarmed", number="has_given_up", text="why"),
    Victim: _Form("victim", text="traceback"),
    Holds: _Form("holds", number="step"),
    HoldsNothing: _Form("holds nothing", text="why"),
    Writes: _Form("writes", number="written_bytes", text="line"),
    Saved: _Form("saved", number="step", text="line"),
    Failed: _Form("failed", number="is_hopeless", text="line"),
    Alert: _Form("alert", text="line"),
    ReplicaSum: _Form("sum"),
    RefusedUpdate: _Form("refused", text="line"),
}
_BY_WORD = {form.word: kind for kind, form in _FORMS.items()}
_CASTS: dict[object, type] = {"bool": bool, "int": int}  # by annotation


def encode(message: Message) -> Body:
    """Return the body of a message's frame."""
    form = _FORMS[type(message)]
    fields = dict(vars(message))
    number = int(fields.pop(form.number, 0))
    text = str(fields.pop(form.text, ""))
    if isinstance(message, Victim | Vital):
        text = cut(text, TEXT_MAX)
    elif form.text != "training":  # a path need not be UTF-8, and must arrive as it is
        text = cut(one_line(text), TEXT_MAX)
    body: Body = {"is": form.word, "number": number, "text": text}
    if fields:
        body["fields"] = fields
    return body


def decode(body: Body) -> Message:
    """Return the message of a frame."""
    kind = _BY_WORD[body["is"]]
    form = _FORMS[kind]
    sent = {**body.get("fields", {}), form.number: body.get("number", 0), form.text: body["text"]}
    casts = {field.name: _CASTS.get(field.type) for field in dataclasses.fields(kind)}
    return kind(**{name: sent[name] if cast is None else cast(sent[name]) for name, cast in casts.items()})
