"""The first lines of the command: what it has found on the hosts, and what it does with the job. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from rdzv.node.ssh import course, variables
from rdzv.node.ssh.course import Begin
from rdzv.node.ssh.plan import Plan
from rdzv.node.ssh.protocol import Host, Identity, Running


def warnings(plan: Plan, hosts: Mapping[str, Host], other_users: Mapping[str, str]) -> list[str]:
    """Return the lines about hosts that can run the job. `other_users`: the logins under another name, by node."""
    kept = sorted({name for host in hosts.values() for name in host.kept})
    lines = [variables.summary(plan.variables.left, kept)]
    only = "gets only NCCL_*, GLOO_*, TORCH*, PYTHONPATH, PYTHON_EXEC and the variables of --env"
    lines += course.by_text((name, f"the login as {user} {only}") for name, user in other_users.items())
    lines += course.by_text((name, text) for name, host in hosts.items() for text in host.warnings)
    destinations = {node.name: node.destination for node in plan.nodes}
    others = ((name, other) for name, host in hosts.items() for other in host.others)
    lines += course.by_text(dict.fromkeys((name, _leftover(other, destinations[name])) for name, other in others))
    return list(filter(None, lines))


def _leftover(other: Running, destination: str) -> str:
    kill = shlex.join(["ssh", destination, "kill", str(other.pid)])
    cure = course.how_to_close(other.job) if other.job.place else kill
    return f"a launcher of job {other.job.run_id} still runs this script; to end it: {cure}"


def refusal(begin: Begin, job: Identity, hosts: Mapping[str, Host]) -> str:
    """Return why the command neither starts nor follows the job."""
    if begin is Begin.SUCCEEDED:
        return f"job {job.run_id} has succeeded, so nothing starts; another run needs another --rdzv-id"
    if begin is Begin.OTHER_SUCCEEDED:
        return f"job {job.run_id} has succeeded with another script or other arguments; give another --rdzv-id"
    other = next((host.running.job for host in hosts.values() if host.running and host.running.job != job), job)
    how = "with another script or other arguments" if other.place == job.place else f"at {other.place}"
    return f"job {job.run_id} runs {how}; give another --rdzv-id, or end it: {course.how_to_close(other)}"


def lasting(begin: Begin, job: Identity, hosts: Mapping[str, Host]) -> list[str]:
    """Return the lines about a job that outlives the command."""
    close = course.how_to_close(job)
    if begin is Begin.FOLLOW:
        lines = [f"following the job, which already runs; Ctrl-C ends only this command; to cancel the job: {close}"]
    else:
        lines = [
            "the job outlives this command; to follow it later, run the same command again, on any machine",
            f"to cancel the job, press Ctrl-C here, or run: {close}",
        ]
    folders = dict.fromkeys(host.log.rpartition("/")[0] for host in hosts.values() if host.log)
    return [*lines, f"each host keeps its log in {' or '.join(folders)}"] if folders else lines
