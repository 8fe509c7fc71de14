"""Watch running workers through shared memory and /proc: their progress, their phases, and where they hang.

watcher.py        polls the workers: whether they hang, crash or are busy. Start here
pages.py          the memory that they share with the launcher
printed_steps.py  counts steps in their output, for `--progress=output`
sampler.py        collects their signs of life
pauses.py         looks at a worker that pauses
traffic.py        counts the bytes that it reads and writes
alerts.py         reports long quiet times, lost steps and NaN
speeds.py         measures how each worker spends its steps
leaks.py          samples the node's free memory
set_up.py         limits for workers that are started without a round
debugging.py      which workers a person debugs. Pure
core_dumps.py     notices a worker whose core the kernel writes

collector.py      collects the evidence of all workers for a hang check
evidence.py       the process state, stack and collectives of one worker
recorder.py       reads torch's Flight Recorder
timeouts.py       recognises the timeout of a collective in stderr. Pure
service_state.py  describes a service for a job that stands still

saves.py          follows the saves and loads of the script
save_entries.py   turns one save into entries of the record of saves
save_requests.py  asks a trainer for a checkpoint
save_log.py       raises the alerts of the record of saves, and keeps it in a file
load_faults.py    explains a failed resume, and a save without space
logs.py           replies to `rdzvctl logs`
profiles.py       replies to `rdzvctl profile`
samples.py        sums up py-spy's samples for that. Pure
"""
