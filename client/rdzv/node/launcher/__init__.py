"""The `rdzvrun` process of one node: it runs the agent's orders with real workers and stores.

launcher.py        Launcher, which `rdzv.run` creates: runs the orders. Start here
parts.py           its start-up: creates its helpers in order, and closes them
context.py         what each helper gets from it
signals.py         receives its signals, and passes some on to the workers
hosted.py          the daemon that it may host
loopback_watch.py  warns if other nodes cannot reach that daemon
other_place.py     where it goes if its endpoint belongs to another job
joined.py          the launcher of a process that has called `rdzv.join()`

The workers:

commands.py        prepares the commands of a round from the agent's state
workers.py         their files, pages and sockets, and why one has failed
worker_env.py      their environment and command line
trainers.py        their hooks for unchanged trainers
collective_timeout.py  the hooks and variables of `--collective-timeout`
worker_ends.py     turns the end of a process into facts
worker_links.py    one socket to each worker
survivors.py       the messages of workers that outlive their round
rescues.py         the launcher's protocol for `--rescue`
resume_args.py     finds the checkpoint for `--resume-args`
startup.py         times the start of the workers, and steers the zygote
start_checks.py    checks a failed or idle start against its surroundings
surroundings.py    opens again what the launcher and the zygote have held since their start
script_watch.py    reads the script when the daemon compares it
service_watch.py   runs the `--ready-command` of a service
shell_command.py   runs a command of the user, with a time limit
watch/             progress, hangs and saves of running workers
compile_cache/     `--compile-cache`

The host and its peers:

draining.py        asks the workers for an agreed stop, and notices a drain
notices.py         asks the cloud or Slurm whether this host is about to be taken away
health/            reads GPUs and ports, and runs `--health-command`
oom.py             detects kills for lack of memory
cpu_wait.py        how long the launcher has waited for a CPU
description.py     describes what should be the same on all nodes
survey.py          reports that, and checks the network paths to the neighbours
own_address.py     the node's address, if the options name one
link.py            lets the members of a round ask each other while no daemon answers

For people and for other programs:

events/            `--on-event` and `--bad-hosts-file`
report/            the HTML file that a long job leaves
health_check.py    replies to HTTP probes
file_timer.py      torch's file timers
torch_events.py    torch's event handlers
train_job.py       the progress of the job for Kubeflow Trainer
"""
