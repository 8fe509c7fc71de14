"""All options of rdzvrun, in the order of --help and with its text."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from rdzv.node.cli.chaos import parse_chaos
from rdzv.node.cli.rdzv_conf import parse_rdzv_conf
from rdzv.node.cli.values import (
    as_address,
    as_drain_notices,
    as_exit_codes,
    as_filters,
    as_logs_specs,
    as_modules,
    as_name,
    as_ranks,
    as_signals,
    as_streams,
    as_text,
    as_timeout,
    quoting,
)
from rendezvousd.common.values import boolean, choice, seconds, whole


@dataclass(frozen=True, slots=True)
class Argument:
    """One option of rdzvrun. Its flags, its variable, its line in --help and its completion are derived from this."""

    name: str
    value: str | None  # its placeholder in the help; None: a flag
    help: str
    # Returns the value of `field`. None: the meaning depends on other options, so `options.parse` reads the text.
    read: Callable[[str], object] | None = None
    short: str | None = None
    variable: bool = True  # PET_NAME sets its default
    ours: bool = False  # torchrun does not have it

    @property
    def field(self) -> str:
        """Return the name of the field of `Options` that has its type and its default."""
        return f"{self.dest}_s" if self.value == "SECONDS" else self.dest

    @property
    def dest(self) -> str:
        return self.name.replace("-", "_")

    @property
    def environment(self) -> str:
        return f"PET_{self.dest.upper()}"

    @property
    def spellings(self) -> tuple[str, ...]:
        return (f"--{self.name}",) if "-" not in self.name else (f"--{self.name}", f"--{self.dest}")


GROUPS: dict[str, tuple[Argument, ...]] = {
    "most used": (
        Argument("nnodes", "N|MIN:MAX", "number of nodes, or a range within which the job runs (1)"),
        Argument(
            "nproc-per-node", "N|auto|cpu|gpu|xpu", "workers on this node; auto: one for each GPU, or else each CPU (1)"
        ),
        Argument("max-restarts", "N", "worker failures that the whole job survives (0)", whole(0)),
        Argument(
            "rdzv-endpoint",
            "HOST[:PORT],...",
            "address of the daemon, or of a node that hosts it (port 29400); "
            "with etcd://HOST[:PORT],... or file:///FOLDER, any node hosts it and another takes over",
        ),
        Argument("rdzv-id", "ID", "name of the job, the same on all nodes (the scheduler's job id)"),
        Argument("standalone", None, "run one node with its own daemon; the default for one node without an endpoint"),
        Argument("module", None, "run a module, like python -m", short="-m"),
        Argument(
            "wrap",
            None,
            "in place of a script, run a command such as accelerate launch; where it would start torch's or "
            "DeepSpeed's launcher, rdzvrun starts, with the command's options and then these",
            variable=False,
            ours=True,
        ),
        Argument("log-dir", "DIR", "directory for log files of the workers", as_text),
        Argument(
            "tee",
            "STREAMS",
            "write output to log files and to the console: 1 stdout, 2 stderr, 3 both",
            as_streams,
            short="-t",
        ),
        Argument("redirects", "STREAMS", "write output to log files only", as_streams, short="-r"),
    ),
    "job": (
        Argument("node-rank", "N", "preferred rank of this node in the first round", whole(0)),
        Argument(
            "node-name",
            "NAME",
            "name of this node; a restarted node with this name keeps its ranks, but rank 0 goes to a survivor "
            "(host name)",
            as_name,
            ours=True,
        ),
        Argument(
            "node-multiple",
            "N",
            "the number of nodes is always a multiple of N; the rest are spares (1)",
            whole(1),
            ours=True,
        ),
        Argument(
            "segment-size",
            "N",
            "take whole groups of N nodes from one domain, with consecutive ranks; a domain is a topology label or an "
            "NVLink clique (no groups)",
            whole(1),
            ours=True,
        ),
        Argument("role", "NAME", "role of this node's workers (default)", as_name),
        Argument(
            "rdzv-backend",
            "NAME",
            "etcd, etcd-v2: if an etcd answers at --rdzv-endpoint, use it as with etcd://; "
            "c10d, static: use the daemon (rendezvousd)",
        ),
        Argument("rdzv-conf", "KEY=VALUE,...", "settings of the job, see below", quoting(parse_rdzv_conf)),
        Argument("master-addr", "HOST", "host of node 0, if --rdzv-endpoint is not given (127.0.0.1)"),
        Argument(
            "master-port",
            "PORT",
            "port there, if --rdzv-endpoint is not given (29500; with --master-addr or c10d 29400)",
        ),
        Argument(
            "host-daemon",
            "auto|always|never",
            "start a daemon on this node if none answers; auto: if the endpoint is this host (auto)",
            choice("auto", "always", "never"),
            ours=True,
        ),
        Argument(
            "exit-barrier-timeout",
            "SECONDS",
            "exit with 0 this long after the workers of this node have succeeded, even if others still run (never)",
            seconds(),
        ),
        Argument("local-addr", "HOST", "address at which other nodes reach this node (detected)", as_address),
        Argument(
            "on-daemon-loss",
            "continue|stop",
            "stop: end the workers if no daemon answers within their lease (continue)",
            choice("continue", "stop"),
            ours=True,
        ),
    ),
    "workers": (
        Argument("no-python", None, "run a program that is not a Python script"),
        Argument("run-path", None, "run the script with Python, even if --no-python is given"),
        Argument(
            "shutdown-timeout",
            "SECONDS",
            "how long workers have to exit after SIGTERM before they are killed (30)",
            seconds(),
        ),
        Argument(
            "recovery",
            "process|inprocess",
            "inprocess: workers that call rdzv.rounds() survive the failure of others (process)",
            choice("process", "inprocess"),
            ours=True,
        ),
        Argument(
            "inprocess-timeout",
            "SECONDS",
            "kill such a worker if it has not left a broken round after this long, and another has the state (10)",
            seconds(),
            ours=True,
        ),
        Argument(
            "late-seats",
            None,
            "with inprocess: the other nodes train on until a new worker has reached rdzv.rounds()",
            ours=True,
        ),
        Argument(
            "on-step-loss",
            "warn|fail",
            "fail: end the job if a round begins at an earlier step than the job had reached (warn)",
            choice("warn", "fail"),
            ours=True,
        ),
        Argument(
            "drain-grace",
            "SECONDS",
            "how long workers may save their state in a drain (300); if given, or with --rescue, SIGTERM starts one",
            seconds(),
            ours=True,
        ),
        Argument(
            "drain-signals",
            "NAME,...",
            "signals that do this (SIGTERM, if --drain-grace is given)",
            as_signals,
            ours=True,
        ),
        Argument("drain-file", "PATH", "do this when the file appears", as_text, ours=True),
        Argument(
            "drain-notices",
            "aws|gcp|slurm",
            "do this when the cloud provider takes this host away, or Slurm drains it",
            as_drain_notices,
            ours=True,
        ),
        Argument(
            "no-retry-exit-codes",
            "CODE,FIRST-LAST,...",
            "end the job if a worker exits with one of these codes",
            as_exit_codes,
            ours=True,
        ),
        Argument(
            "rescue",
            None,
            "when a round breaks, a surviving worker saves the last finished step, and the next round resumes there",
            ours=True,
        ),
        Argument(
            "rescue-dir",
            "PATH",
            "the folder for rescues, which all nodes must share (beside the script's output folder)",
            ours=True,
        ),
        Argument(
            "rescue-from",
            "PATH",
            "go on from the rescue of an earlier job, whose last lines print this option",
            ours=True,
        ),
        Argument(
            "rescue-write-interval",
            "SECONDS|auto",
            "the time from one background write of a snapshot to the next, which a dead host can cost "
            "(auto: by the time of a write and the number of nodes)",
            ours=True,
        ),
        Argument(
            "rescue-inexact",
            None,
            "train on if a resume differs because a value was left out, instead of going back to the last checkpoint",
            ours=True,
        ),
        Argument(
            "rescue-budget",
            "FACTOR",
            "multiply the time that --rescue may take, such as a hundredth of each step (1)",
            whole(1, 1000),
            ours=True,
        ),
        Argument(
            "rehearse",
            None,
            "train a few steps with --rescue, kill the workers, resume, and exit with 0 if the training is the same",
            boolean,
            variable=False,
            ours=True,
        ),
        Argument(
            "rehearse-after",
            "N",
            "the rehearsal takes its rescue after at least this many steps (7)",
            whole(2),
            ours=True,
        ),
        Argument(
            "hang-timeout",
            "SECONDS|auto",
            "restart all workers if one makes no progress for this long; see rdzv.progress() (never; "
            "with --rescue, five times the longest step and at least 120 s)",
            ours=True,
        ),
        Argument(
            "progress",
            "optimizer",
            "report each step of a torch optimizer as progress, if the script does not call rdzv.progress()",
            ours=True,
        ),
        Argument(
            "start-timeout",
            "SECONDS",
            "restart all workers if one has not reported progress this long after its start (never)",
            ours=True,
        ),
        Argument(
            "exit-timeout",
            "SECONDS",
            "a worker hangs if it reports no progress for this long after another one has succeeded (never)",
            ours=True,
        ),
        Argument(
            "warn-after",
            "SECONDS",
            "print where the workers are after this long without a first step, or without an exit; 0: never (180)",
            seconds(),
            ours=True,
        ),
        Argument(
            "bad-numbers",
            "retry|warn",
            "with --rescue, retry a step whose gradients are not finite, and heal a replica that differs (retry)",
            choice("retry", "warn"),
            ours=True,
        ),
        Argument("no-size-warning", None, "do not warn if the job has fewer nodes than were started", ours=True),
        Argument(
            "no-progress-restarts",
            "N",
            "end the job if workers fail or hang in N rounds in a row without a greater step; 0: never (3)",
            whole(0),
            ours=True,
        ),
        Argument(
            "exit-codes",
            "rdzvrun|torchrun",
            "torchrun: exit with 0 or 1 only (rdzvrun)",
            choice("rdzvrun", "torchrun"),
            ours=True,
        ),
        Argument(
            "outcome-file", "PATH", "write the job's exit code to this file when the job has ended", as_text, ours=True
        ),
        Argument(
            "signals-to-handle",
            "NAME,...",
            "signals that stop this node; USR1 and USR2 are passed to the workers (SIGTERM,SIGINT,SIGHUP,SIGQUIT)",
            as_signals,
        ),
        Argument(
            "start-method",
            "zygote|exec",
            "zygote: fork workers from a process that has imported torch; exec: start a new Python for each (zygote)",
        ),
        Argument("no-learn-imports", None, "do not preload the packages that the script imports", ours=True),
        Argument(
            "learn-packages",
            "PACKAGE,...",
            "also learn these installed packages; you vouch that their import is the same in each worker and round",
            as_modules,
            ours=True,
        ),
        Argument("preload", "MODULE,...", "modules that the zygote imports besides torch", as_modules, ours=True),
        Argument(
            "preload-later",
            "MODULE,...",
            "modules that are imported during the first round, for later rounds (torch._dynamo)",
            as_modules,
            ours=True,
        ),
        Argument(
            "numa-binding",
            "node|socket|exclusive|core-complex",
            "run each worker on the CPUs near its GPU, as torch.numa selects them (all CPUs)",
            variable=False,
        ),
        Argument(
            "isolate",
            "pid",
            "run the workers in a PID namespace, so that no process outlives them",
            choice("pid"),
            ours=True,
        ),
        Argument(
            "virtual-local-rank", None, "show each worker its own GPU as device 0, and set LOCAL_RANK to 0", boolean
        ),
        Argument(
            "chaos",
            "KIND=TIME,...",
            "cause faults at random: kill-worker, stop-worker or kill-node, each TIME apart on average",
            quoting(parse_chaos),
            ours=True,
        ),
    ),
    "health": (
        Argument(
            "health-checks",
            "on|warn|off",
            "check GPUs and InfiniBand ports before each round; on: a node with a broken GPU sits out (on)",
            choice("on", "warn", "off"),
            ours=True,
        ),
        Argument(
            "health-command",
            "COMMAND",
            "run this shell command before each round; the node sits out until it exits with 0",
            as_text,
            ours=True,
        ),
        Argument("health-timeout", "SECONDS", "the command fails if it takes longer (60)", as_timeout, ours=True),
        Argument(
            "self-test",
            None,
            "in place of a script: check the nodes and their network, recover from three kills, and print a table",
            boolean,
            variable=False,
            ours=True,
        ),
    ),
    "output": (
        Argument(
            "console",
            "auto|all|rank0",
            "auto: hide tracebacks of workers that fail because another one failed; all: show everything; "
            "rank0: show stdout of rank 0 only (auto)",
            choice("auto", "all", "rank0"),
            ours=True,
        ),
        Argument(
            "log-line-prefix-template",
            "TEXT",
            "prefix of the workers' lines, with ${rank}, ${local_rank}, ${role_name} and ${hostname} ([NODE:RANK])",
            str,
        ),
        Argument("log-time", None, "begin each line of rdzvrun with the date and time", boolean, ours=True),
        Argument(
            "logs-specs",
            "NAME",
            "plug-in that places the log files (entry point in torchrun.logs_specs)",
            as_logs_specs,
            variable=False,
        ),
        Argument("event-log-handler", "NAME", "torch's handler for events, such as console (null)", as_text),
        Argument("local-ranks-filter", "RANK,...", "show the output of these local ranks only (all)", as_ranks),
        Argument(
            "duplicate-stdout-filters", "TEXT,...", "copy lines of stdout that contain TEXT to one file", as_filters
        ),
        Argument(
            "duplicate-stderr-filters", "TEXT,...", "copy lines of stderr that contain TEXT to one file", as_filters
        ),
        Argument(
            "print-completion", "SHELL", "print the completion script for bash, zsh or tcsh, and exit", variable=False
        ),
    ),
    "accepted for torchrun, without effect": (
        Argument("monitor-interval", "SECONDS", "rdzvrun notices the end of a worker at once", seconds()),
    ),
}

ARGUMENTS: dict[str, Argument] = {argument.dest: argument for group in GROUPS.values() for argument in group}

EPILOG = """\
examples:
  rdzvrun --nproc-per-node=8 train.py                       one node
  rdzvrun --nnodes=2:4 --nproc-per-node=8 --max-restarts=3 \\
          --rdzv-endpoint=head --rdzv-id=myjob train.py     two to four nodes

keys of --rdzv-conf (seconds, if not stated otherwise):
{keys}

exit codes:
  0  the job succeeded                2  an option or the script is wrong
 91  infrastructure: run it again    92  do not run it again
 93  the node was drained: run it again
 94  gradients were not finite, also in a retry: do not run it again
 the exit code of the worker that failed first; 128 + n for signal n

Options may be written with underscores. PET_NAME sets the default of --name.
The manual is {manual}
"""
