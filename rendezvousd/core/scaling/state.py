"""What a job remembers about its planned changes."""

from __future__ import annotations

import math

from immutables import Map
from msgspec import Struct

from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints, RequestedSave
from rendezvousd.common.decisions import Decisions
from rendezvousd.core.durability import InHistory, InRecord, OnNodes, Transient


class GrowthBackoff(Struct, frozen=True, kw_only=True):
    """How long a job delays its next growth because the last ones came too fast, and how many of its rounds in a row
    were short."""

    required_s: float = 0.0  # a round must run this long before it is broken for growth
    short_rounds: int = 0  # in a row
    admitted_at: float | None = None  # when a round was last broken to let nodes in
    waited_s: float = 0.0  # how long the first of those nodes had waited


class SizeChange(Struct, frozen=True, kw_only=True):
    """A change of the size of the running round that waits until the workers can leave."""

    round_uid: str
    asked_at: float
    waits: Map[str, str]  # by node uid: as `Work.busy`; empty: the node has not answered
    unsaved: Map[str, None]  # the nodes whose workers would not save their state
    due_at: float | None  # then nodes without an answer are not waited for
    grows: bool = False


class SaveAnswers(Struct, frozen=True, kw_only=True):
    """What the members of one round report about their unsaved training, summed up from their `unsaved`. See saves.py.
    The maps are sets of node uids."""

    round: int = 0
    answering: Map[str, None] = Map()
    saving: Map[str, None] = Map()
    saved: Map[str, None] = Map()
    hurried: Map[str, None] = Map()  # they cannot wait
    beginning: Map[str, None] = Map()  # their trainers have neither resumed nor saved
    since_at: float = -math.inf  # no training after this instant is saved
    stop_s: float = 0.0  # the longest --shutdown-timeout
    notice_at: float = math.inf  # when the first host is taken away
    able: Map[str, None] = Map()  # they can save on request
    has_handler: bool = False  # as in Unsaved


class SaveRequest(Struct, frozen=True, kw_only=True):
    """One request for a checkpoint, with the answers of the members by their uids. See save_requests.py."""

    order: RequestedSave
    round_uid: str
    asked_at: float
    until_at: float
    promises: Map[str, int] = Map()
    done: Map[str, None] = Map()
    save_s: float = 0.0  # the longest that an earlier save has taken
    is_for_change: bool = False  # the growth or the stop that is planned has had this request, and makes no other one


class Stretch(Struct, frozen=True):
    """The rounds in a row in which a job has trained at one size."""

    ranks: int
    step: int  # the last one
    is_amount: bool = False  # the script keeps no count, so `step` is the number of steps in these rounds


class Sizes(Struct, frozen=True, kw_only=True):
    """What a job remembers of its sizes. See sizes.py."""

    round: int = 0  # the last one that was noted
    excused_round: int = 0  # the last one whose failure the growth may explain
    stretches: tuple[Stretch, ...] = ()
    trained_nodes: int = 0  # of the last round that has made steps
    growth_error: int = 0  # of the last round, if it has failed before its first step since a growth


class JobScaling(Struct, frozen=True, kw_only=True):
    """The state of a job's planned changes, and the decisions of its operators."""

    backoff: InRecord[GrowthBackoff] = GrowthBackoff()
    full_size: Transient[int] = 0  # the nodes of a round that has lost some, until a round has as many again
    change: Transient[SizeChange | None] = None
    steered: Transient[str] = ""  # the last change of an operator, for people
    checkpoints: OnNodes[InHistory[Checkpoints]] = NO_CHECKPOINTS  # see saves.py; the history has the newest one
    save_answers: OnNodes[SaveAnswers] = SaveAnswers()
    savers: OnNodes[Map[str, str]] = Map()  # the uid of each node whose save moves, with that of its round
    requests: Transient[tuple[SaveRequest, ...]] = ()  # the last ones, the newest last
    keeps_round: Transient[int] = 0  # the last one that `rdzvctl save --stop` has drained
    is_drain_saved: Transient[bool] = False  # the job has ended as drained, and has lost no steps
    refused_counts: Transient[frozenset[int]] = frozenset()  # of nodes, at which workers have refused to train
    sizes: InHistory[Sizes] = Sizes()  # the history has its stretches
    decisions: OnNodes[Decisions] = Decisions()  # see decisions.py
    has_learned_options: Transient[bool] = False  # a node has returned those of an operator
