"""The launcher's part of `--rescue`. The rest of the launcher sees only the protocol in rdzv.node.launcher.rescues.

active.py        implements that protocol
news.py          turns the workers' messages into facts
status.py        what people see of a round: its resume, its snapshots and its risk
risk.py          what a dead worker and a dead host would cost now, and when that raises an alert. Pure
hooks.py         the functions of torch and the frameworks that a worker hooks into
slots.py         the memory that holds the workers' snapshots between rounds
stop.py          writes them in time for a deadline
delivery.py      writes these snapshots to the shared folder
moving.py        lets the mover follow the rounds; mover_process.py keeps it running
departure.py     sends the snapshots of a node that leaves to its partner and the bucket
job_bucket.py    finds, drops and removes the trainings in that bucket
checks.py        holds the records for the check of a resume, and prints its result
job_trainings.py the trainings that the job continues, claims and removes
chain.py         skips a command that has finished under --rescue-from=latest
leftovers.py     names the files that stay
rehearsal/       --rehearse

The decisions are in rdzv.node.agent.rescue and rdzv.rescue.storage.core. The worker's part is rdzv.rescue.worker.
"""
