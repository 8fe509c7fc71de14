"""The first lines of the command: what it has found on the hosts, and what it does with the job. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from rdzv.node.cli import variables
from rdzv.node.cli.script_source import text_digest
from rdzv.node.ssh import course
from rdzv.node.ssh.course import Begin
from rdzv.node.ssh.plan import SshPlan
from rdzv.node.ssh.protocol import CommandJob, HostFacts, Running
from rendezvousd.common.text import listed

_AFTER_SUCCESS = {
    Begin.OTHER_SUCCEEDED: " with another script, other modules, other arguments or other variables",
    Begin.COLLECTED: ", and an earlier command has had that result",
    Begin.UNKNOWN_SUCCEEDED: ", and no host remembers with which program",
}
_COPY = "copy it to all hosts, or give --rdzv-conf=same_command=0 if that is meant"
_MISSING = text_digest("")
OTHER_COMMAND = "another command is about to start this job; waiting for it"


def objections(plan: SshPlan, hosts: Mapping[str, HostFacts], script: str, files: Mapping[str, str]) -> list[str]:
    """Return why the job must not start on these hosts, which could all run it. `script`: as for course.begin.
    `files`: the digests of the command's own copies of the project's files."""
    destinations = {node.name: node.destination for node in plan.nodes}
    twins = (
        (name, f"{_leftover(other, destinations[name])}; to run both, give this one another --rdzv-id")
        for name, host in hosts.items()
        for other in host.others
        if course.is_twin(other, plan.job, plan.folder, is_named=plan.is_named)
    )
    other_code = _other_scripts(plan, hosts, script) or _other_modules(plan, hosts, files)
    return list(filter(None, [*course.by_text(twins), other_code, lacking(plan, hosts)]))


def _other_modules(plan: SshPlan, hosts: Mapping[str, HostFacts], files: Mapping[str, str]) -> str:
    """A host that lacks a file has no other version of it, and may import an installed package instead."""
    copies = {"this command": files} | {name: host.files for name, host in hosts.items()}
    for path in dict.fromkeys(path for found in copies.values() for path in found):
        first, *others = [name for name, found in copies.items() if found.get(path, _MISSING) != _MISSING] or [""]
        others = [name for name in others if copies[name][path] != copies[first][path]]
        if others and plan.options.rdzv_conf.same_command:
            return f"{path} of {listed(others)} differs from that of {first}; {_COPY}"
    return ""


def _other_scripts(plan: SshPlan, hosts: Mapping[str, HostFacts], script: str) -> str:
    copies = {"this command": script} | {name: host.script for name, host in hosts.items()}
    first, *others = [name for name, digest in copies.items() if digest] or [""]
    others = [name for name in others if copies[name] != copies[first]]
    if not others or not plan.options.rdzv_conf.same_command:
        return ""
    return f"the script of {listed(others)} differs from that of {first}; {_COPY}"


def lacking(plan: SshPlan, hosts: Mapping[str, HostFacts]) -> str:
    """Return the line about the settings that these hosts would lack. Empty: they lack none."""
    by_host = {name: found for name, host in hosts.items() if (found := variables.missing(plan.variables, host.named))}
    if not (names := sorted({name for found in by_host.values() for name in found})):
        return ""
    option = shlex.quote(f"--env={','.join([*plan.variables.patterns, *names])}")
    return (
        f"the script names {', '.join(names)}, and {listed(list(by_host))} would not get your value; "
        f"add {option}, or unset it for this command"
    )


def warnings(plan: SshPlan, hosts: Mapping[str, HostFacts], other_users: Mapping[str, str]) -> list[str]:
    """Return the lines about hosts that can run the job. `other_users`: the logins under another name, by node."""
    kept = sorted({name for host in hosts.values() for name in host.kept})
    lines = [variables.summary(plan.variables.left, kept)]
    only = "gets only NCCL_*, GLOO_*, TORCH*, PYTHONPATH, PYTHON_EXEC and the variables of --env"
    lines += course.by_text((name, f"the login as {user} {only}") for name, user in other_users.items())
    lines += course.by_text((name, text) for name, host in hosts.items() for text in host.warnings)
    destinations = {node.name: node.destination for node in plan.nodes}
    others = ((name, other) for name, host in hosts.items() for other in host.others if other.folder)
    lines += course.by_text(dict.fromkeys((name, _leftover(other, destinations[name])) for name, other in others))
    return list(filter(None, lines))


def _leftover(other: Running, destination: str) -> str:
    kill = shlex.join(["ssh", destination, "kill", str(other.pid)])
    cure = course.how_to_close(other.job) if other.job.place else kill
    return f"a launcher of job {other.job.run_id} still runs this script; to end it: {cure}"


def refusal(begin: Begin, job: CommandJob, hosts: Mapping[str, HostFacts]) -> str:
    """Return why the command neither starts nor follows the job."""
    if begin is Begin.SUCCEEDED:
        return f"job {job.run_id} has succeeded, so nothing starts; another run needs another --rdzv-id"
    if begin in _AFTER_SUCCESS:
        return f"job {job.run_id} has succeeded{_AFTER_SUCCESS[begin]}; give another --rdzv-id"
    other = next((host.running.job for host in hosts.values() if host.running and host.running.job != job), job)
    how = "with another script or other arguments" if other.place == job.place else f"at {other.place}"
    return f"job {job.run_id} runs {how}; give another --rdzv-id, or end it: {course.how_to_close(other)}"


def lasting(begin: Begin, job: CommandJob, hosts: Mapping[str, HostFacts]) -> list[str]:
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
