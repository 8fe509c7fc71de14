"""All options of rdzvrun, in the order of --help-all and with its text."""

from __future__ import annotations

from rdzv.node.cli.chaos import parse_chaos
from rdzv.node.cli.option_row import Argument
from rdzv.node.cli.rdzv_conf import parse_rdzv_conf
from rdzv.node.cli.values import (
    as_address,
    as_bandwidth,
    as_checkpoint_dir,
    as_drain_notices,
    as_exit_codes,
    as_filters,
    as_folder,
    as_logs_specs,
    as_modules,
    as_name,
    as_ranks,
    as_signals,
    as_streams,
    as_text,
    as_timeout,
    as_words,
    quoting,
)
from rendezvousd.common.values import boolean, choice, seconds, whole

GROUPS: dict[str, tuple[Argument, ...]] = {
    "most used": (
        Argument("nnodes", "N|MIN:MAX", "number of nodes, or a range within which the job runs (1)"),
        Argument(
            "nproc-per-node", "N|auto|cpu|gpu|xpu", "workers on this node; auto: one for each GPU, or else each CPU (1)"
        ),
        Argument("max-restarts", "N", "worker failures that the whole job survives (0)", whole(0)),
        Argument(
            "hosts",
            "[USER@]HOST,...",
            "run the whole job from this command, with a node on each host through ssh; with --rdzv-endpoint, the job "
            "outlives the command; "
            "--nnodes defaults to all hosts, and further ones are spares",
            variable=False,
            ours=True,
            is_list=True,
        ),
        Argument(
            "hang-timeout",
            "SECONDS|auto",
            "restart all workers if one makes no progress for this long; see --progress (never; "
            "with --rescue, five times the longest step and at least 120 s, if nothing moves)",
            ours=True,
        ),
        Argument(
            "checkpoint-dir",
            "PATH",
            "the folder in which --resume-args looks for the script's newest complete checkpoint",
            as_checkpoint_dir,
            ours=True,
        ),
        Argument(
            "resume-args",
            "WORDS",
            "append these to the script's arguments if --checkpoint-dir has a checkpoint, with its path for {} and its "
            "folder for {folder}",
            as_words,
            ours=True,
        ),
        Argument(
            "rehearse-resume",
            None,
            "train to the first checkpoint, kill a worker, restart, and exit with 0 if the script resumes where it was",
            boolean,
            variable=False,
            ours=True,
        ),
        Argument(
            "rdzv-endpoint",
            "HOST[:PORT],...",
            "address of the daemon, or of a node that hosts it (port 29400); "
            "with etcd://HOST[:PORT],... or file:///FOLDER, any node hosts it, and another takes over if it dies",
        ),
        Argument("rdzv-id", "ID", "name of the job, the same on all nodes (the scheduler's job id)"),
        Argument(
            "wrap",
            None,
            "run a command such as accelerate launch instead of a script; rdzvrun replaces the torch or DeepSpeed "
            "launcher that it starts, and options given here override the command's",
            variable=False,
            ours=True,
        ),
        Argument("module", None, "run a module, like python -m", short="-m"),
        Argument("log-dir", "DIR", "directory for log files of the workers", as_text),
    ),
    "services": (
        Argument(
            "needs",
            "NAME[:COUNT],...",
            "services that each round needs beside the nodes that train, each with its number of nodes, or else one",
            variable=False,
            ours=True,
            is_list=True,
        ),
        Argument(
            "service",
            "NAME",
            "run the command as this service of the job: it has no ranks, and restarts and ends with the trainer",
            variable=False,
            ours=True,
        ),
        Argument(
            "ready-command",
            "COMMAND",
            "the trainers start when this shell command has exited with 0; the end of the service breaks the round",
            variable=False,
            ours=True,
        ),
    ),
    "hosts with ssh": (
        Argument(
            "hostfile",
            "FILE",
            "the same as --hosts, with one host on each line; slots=N after a host sets its number of workers, and "
            "gpus=2,3 its GPUs",
            variable=False,
            ours=True,
        ),
        Argument(
            "env",
            "NAME,...",
            "variables that the hosts get even if they look secret, or their login sets them; patterns such as WANDB_* "
            "work",
            variable=False,
            ours=True,
            is_list=True,
        ),
    ),
    "rescue": (
        Argument(
            "rescue",
            None,
            "after a failure, resume from an in-memory checkpoint, which is at most about five minutes old; "
            "your own loop needs rdzv.epochs() and rdzv.batches()",
            ours=True,
        ),
        Argument(
            "rehearse",
            None,
            "train a few steps with --rescue, kill the workers, resume, and exit with 0 if the resumed steps "
            "match those of an uninterrupted run",
            boolean,
            variable=False,
            ours=True,
        ),
        Argument(
            "rescue-dir",
            "PATH|URL",
            "folder for the saved steps, or a bucket: s3://, gs:// or az:// "
            "(beside the output folder, or beside a loop's working directory)",
            ours=True,
        ),
        Argument(
            "rescue-from",
            "PATH|URL|latest",
            "resume from the rescue of an earlier job, which prints the path when it ends; latest: from the most "
            "recent run of this command, if there was one",
            ours=True,
        ),
        Argument(
            "rescue-settings",
            "saved|new",
            "new: continue --rescue-from=PATH with the script's present learning rate, schedule, weight decay and "
            "length, and keep that rescue (saved)",
            choice("saved", "new"),
            ours=True,
        ),
        Argument(
            "rescue-export",
            "DIR",
            "let the trainer write its own checkpoint of --rescue-from=PATH into this folder, and end the job",
            ours=True,
        ),
        Argument(
            "rescue-interval",
            "SECONDS|auto",
            "time between two saved steps, which a failure can repeat; 0: save each step (auto: 0 while faults "
            "may be under ten minutes apart, then growing up to 300; 0 with --on-step-loss=fail)",
            ours=True,
        ),
        Argument(
            "rescue-write-interval",
            "SECONDS|auto",
            "time between two writes of a snapshot to the folder or bucket, which a job needs if a host dies "
            "with its partner "
            "(auto: depends on the duration of a write and the number of nodes)",
            ours=True,
        ),
        Argument(
            "rescue-bandwidth",
            "MB/S|auto",
            "rate at which each node sends its snapshots to another node's memory, in megabytes a second; 0: send none "
            "(auto: at most a twentieth of the link and half a core, and less if steps slow down)",
            read=as_bandwidth,
            ours=True,
        ),
        Argument(
            "rescue-inexact",
            None,
            "train on if a repeated step differs, as in a script that draws without a seed, instead of stepping aside",
            ours=True,
        ),
        Argument(
            "rescue-budget",
            "FACTOR",
            "multiply the limits on the time that --rescue may add to the training (1)",
            whole(1, 1000),
            ours=True,
        ),
        Argument(
            "bad-numbers",
            "retry|warn",
            "with --rescue, retry a step whose gradients are not finite, and repair a replica that differs (retry)",
            choice("retry", "warn"),
            ours=True,
        ),
        Argument(
            "rehearse-after",
            "N",
            "with --rehearse-resume, only saves from this step on count; with --rehearse, train at least this many "
            "steps before the rescue (7)",
            whole(2),
            ours=True,
        ),
    ),
    "job": (
        Argument("standalone", None, "run one node with its own daemon; the default for one node without an endpoint"),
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
            "port of the daemon on node 0, if --rdzv-endpoint is not given (29500; with --master-addr or c10d 29400)",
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
            "with --recovery=inprocess, kill a worker that is still in a broken round after this long, "
            "if another worker has the state (10)",
            seconds(),
            ours=True,
        ),
        Argument(
            "late-seats",
            None,
            "with --recovery=inprocess, the other nodes keep training until a new worker has reached rdzv.rounds()",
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
            "no-retry-exit-codes",
            "CODE,FIRST-LAST,...",
            "end the job if a worker exits with one of these codes",
            as_exit_codes,
            ours=True,
        ),
        Argument("no-size-warning", None, "accept a job that has fewer nodes than were started", ours=True),
        Argument(
            "exit-codes",
            "rdzvrun|torchrun",
            "torchrun: exit with 1 in place of all codes but 0 and 2 (rdzvrun)",
            choice("rdzvrun", "torchrun"),
            ours=True,
        ),
        Argument(
            "outcome-file", "PATH", "write the job's exit code to this file when the job has ended", as_text, ours=True
        ),
        Argument(
            "signals-to-handle",
            "NAME,...",
            "signals that stop this node; USR1 and USR2 go to the workers that handle them, or to all if named here"
            " (SIGTERM,SIGINT,SIGHUP,SIGQUIT)",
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
            "also preload these installed packages if the script imports them; "
            "their import must have the same effect in each worker and round",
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
            "compile-cache",
            "DIR",
            "carry the caches of torch.compile and Triton between hosts and jobs through this shared folder",
            as_folder,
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
            "cause faults at random: kill-worker, stop-worker or kill-node, once per TIME on average",
            quoting(parse_chaos),
            ours=True,
        ),
    ),
    "hangs": (
        Argument(
            "progress",
            "optimizer|output:REGEX|off",
            "what counts as a step unless the script reports its own; optimizer: each update, and --hang-timeout also "
            "ends a pause with work; output: each matching line, whose first group may be the step (updates of torch's "
            "optimizers)",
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
            "treat a worker as hung if it reports no progress for this long after another has succeeded (never)",
            ours=True,
        ),
        Argument(
            "collective-timeout",
            "SECONDS",
            "raise the timeout of each process group to at least this, also of those that a framework makes",
            as_timeout,
            ours=True,
        ),
        Argument(
            "warn-after",
            "SECONDS",
            "print where the workers are if a stall, their first step or their exit takes this long; 0: never (180)",
            seconds(),
            ours=True,
        ),
        Argument(
            "no-progress-restarts",
            "N",
            "end the job if workers fail or hang in N rounds in a row without reaching a new step, or have the same "
            "SyntaxError or NameError in N rounds before any training; 0: never (3)",
            whole(0),
            ours=True,
        ),
        Argument(
            "outage-timeout",
            "SECONDS|auto",
            "if rounds keep failing without a new step, try again for this long without using restarts; 0: off "
            "(auto: a tenth of the time that the job has trained, at most 600, and 0 if that is below 30)",
            ours=True,
        ),
    ),
    "drains": (
        Argument(
            "drain-grace",
            "SECONDS",
            "time that workers have to save their state before this node leaves the job; "
            "if given, SIGTERM starts a drain; if not, --rescue expects SIGKILL 30 s after SIGTERM (300)",
            seconds(),
            ours=True,
        ),
        Argument(
            "drain-signals",
            "NAME,...",
            "signals that drain this node (SIGTERM, if --drain-grace is given)",
            as_signals,
            ours=True,
        ),
        Argument("drain-file", "PATH", "drain this node when the file appears", as_text, ours=True),
        Argument(
            "drain-notices",
            "aws|gcp|slurm",
            "drain this node when the cloud provider reclaims its host, or Slurm drains it",
            as_drain_notices,
            ours=True,
        ),
    ),
    "health": (
        Argument(
            "health-checks",
            "on|warn|off",
            "check GPUs and InfiniBand ports before each round; on: a node with a broken GPU is excluded (on)",
            choice("on", "warn", "off"),
            ours=True,
        ),
        Argument(
            "health-command",
            "COMMAND",
            "run this shell command before each round; the node is excluded until it exits with 0",
            as_text,
            ours=True,
        ),
        Argument(
            "health-timeout",
            "SECONDS",
            "--health-command fails if it takes longer than this (60)",
            as_timeout,
            ours=True,
        ),
        Argument(
            "bad-hosts-file",
            "PATH",
            "keep bad hosts in this file for a day; a launcher whose host cannot train exits with 91, to be replaced",
            as_text,
            ours=True,
        ),
        Argument(
            "on-event",
            "COMMAND",
            "run this shell command on one node for a bad or lost host, an alert, an outage and the job's end",
            as_text,
            ours=True,
        ),
        Argument(
            "self-test",
            None,
            "run no script; check the nodes, their network and the recovery from three kills, and print a table",
            boolean,
            variable=False,
            ours=True,
        ),
    ),
    "output": (
        Argument(
            "tee",
            "STREAMS",
            "write output to log files and to the console: 1 stdout, 2 stderr, 3 both",
            as_streams,
            short="-t",
        ),
        Argument(
            "redirects", "STREAMS", "write output to log files only; STREAMS as for --tee", as_streams, short="-r"
        ),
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
        Argument(
            "log-level",
            "info|debug",
            "debug also prints each decision and each ignored error, of this launcher and of its workers (info)",
            choice("info", "debug"),
            variable=False,  # torchrun ignores PET_LOG_LEVEL, so a job may have it with any value
            ours=True,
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
        Argument(
            "monitor-interval", "SECONDS", "not needed, because rdzvrun notices at once when a worker exits", seconds()
        ),
    ),
}

ARGUMENTS: dict[str, Argument] = {argument.dest: argument for group in GROUPS.values() for argument in group}
