"""What the daemon and its clients share. Clients import only this, `v1` and `etcd_pb`. Nothing here imports gRPC.

The values of the protocol:

model.py          those of rounds, workers and progress
calls.py          the names that all gRPC calls share, and their errors as texts
text_tags.py      the beginnings of texts that the protocol has in place of fields
explanations.py   the categories of a job's explanation
exit_codes.py     the exit codes of a launcher
releases.py       which releases work together
program.py        what a node runs
services.py       members without ranks
paths.py          the addresses at which a node's workers listen
decisions.py      what operators have decided about a job
checkpoints.py    the checkpoints that a script saves
vitals.py         the measurements of workers
alert_kinds.py    the registry of all kinds of alerts
verdicts.py       a node's recap of a round, and the daemon's conclusion
hosts.py          the bad and the lost hosts of a job
notices.py        the messages of `--on-event`

Those of `--rescue`:

partners.py       where a node sends its snapshots
pauses.py         the long pauses of a job's workers
resumes.py        which failures a resume can cause
risk.py           what a failure would cost now
trainings.py      where the rescues of a job are

Ended jobs:

accounts.py       what is kept of them, and for how long
job_records.py    those accounts in a user's state folder

Texts:

text.py           cuts and lists texts
durations.py      durations for people
stacks.py         Python stacks
waits.py          what a stack shows that a worker waits for
torch_errors.py   the patterns of torch's errors
host_memory.py    the words for a kill for lack of memory
redaction.py      removes passwords and tokens
manual.py         where the pages of the manual are
extras.py         the command that installs an extra

Options and security:

command_line.py   the parts that all command lines share
values.py         readers for the values of options
token_lines.py    the format of a token file
token_file.py     the token file of `--secure`
certificates.py   the certificates that we make
tls_files.py      checks the files for TLS
presence.py       how a client proves that it runs on the daemon's host

Finding the leader:

hints.py          the address that a leader publishes
folder_tree.py    the directories in which daemons elect a leader
folder_repair.py  protects them from cleaners

The host:

addresses.py      host names and addresses
netlink.py        reads the kernel's tables
tcp_sockets.py    the TCP sockets of this host, their users and their traffic
cgroups.py        the cgroups of this process
memory.py         the memory that is left
memory_file.py    files in memory
text_files.py     reads small files
rereading.py      reads them again, outside the event loop
whole_files.py    writes a file atomically
file_locks.py     locks a file
clock.py          the clock for leases

Python:

aio.py            the asyncio of Python 3.11, also on 3.10
backports.py      other names that 3.10 lacks
threads.py        passes a result to another thread
backoff.py        the pauses between attempts
"""
