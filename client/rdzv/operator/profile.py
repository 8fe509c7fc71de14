"""`rdzvctl profile`: where the time of a running job goes."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections import Counter

from rdzv.operator import bottlenecks
from rdzv.operator.bottlenecks import RankTime
from rdzv.operator.client import CALL_S, Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.records import Profile
from rdzv.operator.show import get_job
from rendezvousd.common.text import first_few, listed, one_line
from rendezvousd.v1 import rendezvous_pb2 as pb

NO_REPLY = "the launcher did not reply in time"
HOST_ONLY = "a profile sees only the host's side: a slow or throttled GPU looks like all ranks waiting at one line"


def profile(client: Client, options: Namespace, printer: Printer) -> None:
    job = options.job or get_job(client, None).id
    request = pb.GetProfileRequest(run_id=job, seconds=options.seconds, with_stacks=printer.form == "folded")
    reply = client.call("GetProfile", request, pb.GetProfileReply, timeout_s=CALL_S + options.seconds)
    ranks = [_rank_time(node.node_name, rank) for node in reply.nodes for rank in node.ranks if rank.samples]
    missing = _missing(reply, ranks)
    if not ranks:
        raise CtlError(ExitCode.FAILED, "; ".join(missing))
    findings = bottlenecks.findings(ranks)
    profiles = [rank for node in reply.nodes for rank in node.ranks]
    if not findings and any(rank.has_gpu for rank in profiles):
        missing.append(HOST_ONLY)
    if printer.for_programs:
        printer.value(Profile(job=job, seconds=options.seconds, findings=findings, ranks=ranks, missing=missing))
    elif printer.form == "folded":
        _print_folded(reply)
        sys.stderr.writelines(f"{one_line(line)}\n" for line in missing)
    else:
        is_cut = any(rank.samples and rank.problem for rank in profiles)
        for line in findings or [_without_findings(ranks, is_cut=is_cut)]:
            printer.text(line, style="bold")
        printer.text("")
        for line in (*bottlenecks.overview(ranks), *missing):
            printer.text(line)


def _without_findings(ranks: list[RankTime], *, is_cut: bool) -> str:
    if is_cut:
        return "this profile was cut short; take another one when the job runs again"
    is_known = any(rank.samples >= bottlenecks.SAMPLES_MIN for rank in ranks)
    return bottlenecks.NOTHING if is_known else "too few samples; give more --seconds"


def _rank_time(node: str, rank: pb.RankProfile) -> RankTime:
    return RankTime(
        rank=rank.rank,
        node=node,
        samples=rank.samples,
        data=rank.in_data / rank.samples,
        data_place=rank.data_place,
        peers=rank.in_peers / rank.samples,
        places={place.text: place.count / rank.samples for place in rank.places},
        loader_function=rank.loader_function,
        loader_busy=rank.loader_busy,
    )


def _missing(reply: pb.GetProfileReply, ranks: list[RankTime]) -> list[str]:
    names: dict[tuple[str, str], list[str]] = {}  # by what they lack, and why
    for node in reply.nodes:
        if not node.ranks:
            names.setdefault(("no samples", NO_REPLY), []).append(f"node {node.node_name}")
        for rank in node.ranks:
            if rank.problem or not rank.samples:
                lack = "only a part" if rank.samples else "no samples"
                names.setdefault((lack, rank.problem), []).append(f"rank {rank.rank} on {node.node_name}")
    lines = first_few([f"{lack} of {listed(who)}: {why}" for (lack, why), who in names.items()], "reasons")
    if ranks and len(ranks) < reply.world_size:
        lines.append(f"this profile has {len(ranks)} of {reply.world_size} ranks")
    return lines


def _print_folded(reply: pb.GetProfileReply) -> None:
    counts: Counter[str] = Counter()
    for rank in (rank for node in reply.nodes for rank in node.ranks):
        for stack in rank.stacks:
            counts[f"rank {rank.rank};{one_line(stack.text)}"] += stack.count
    sys.stdout.writelines(f"{text} {count}\n" for text, count in counts.items())
