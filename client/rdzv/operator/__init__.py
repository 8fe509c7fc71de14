"""The operators' command line tool, `rdzvctl`.

command_line.py  the commands and their options
client.py        finds the leading daemon, and calls it
finding.py       finds the daemon of a command without an endpoint
failures.py      exit codes
records.py       what is shown, as values with a JSON schema
show.py          commands that show jobs, nodes and daemons
accounts.py      reads what a daemon keeps of ended jobs
recorded.py      reads the records of jobs that have hosted their own daemon
follow.py        commands that wait for changes
logs.py          `rdzvctl logs`
steer.py         commands that change something
questions.py     asks before a change
tokens.py        edits the token file of a daemon
diagnosis.py     why a job or a node is in its state, and what to do about it; pure
job_store.py     `rdzvctl store`
archive.py       `rdzvctl diagnose`
printer.py       tables and texts on a terminal, plain when piped, or JSON

`rdzvctl rescues` is in rdzv.rescue.saved.
"""
