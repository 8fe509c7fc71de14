"""`rdzvrun --hosts`: one command runs the daemon, and a launcher on each host through ssh.

    command ──ssh──→ tether ──→ launcher ──gRPC──→ the command's daemon

hosts.py      reads --hosts and --hostfile
plan.py       derives the options and the variables of each launcher
protocol.py   the messages between the command and a tether
tether.py     runs on each host: checks it, starts its launcher, and ends it with the link
link.py       the command's end of one ssh connection
course.py     decides which hosts start, which start again, and the exit code. Pure
merging.py    makes one console of the output of all launchers. Pure
screen.py     writes that console
command.py    runs the job
"""
