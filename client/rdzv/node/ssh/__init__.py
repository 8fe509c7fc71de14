"""`rdzvrun --hosts`: one command runs a launcher on each host through ssh, and without an endpoint also the daemon.

    command ──ssh──→ tether ──socket──→ shim ──→ launcher ──gRPC──→ daemon

hosts.py        reads --hosts and --hostfile
plan.py         derives the options of each launcher
protocol.py     the messages between the command, a tether and a shim
course.py       decides which hosts start, which start again, and when and how the command ends. Pure

On each host:
tether.py       the other end of ssh. It ends with the connection
host_check.py   finds out whether the host can run the job, and what runs there
shim.py         the parent of the launcher. It outlives the connection
backlog.py      the output that no command has confirmed yet. Pure
host_files.py   the launcher's log, and the record of its end

On the command's machine:
own_machine.py  finds the host that needs no ssh
link.py         the command's end of one connection
daemons.py      runs the command's daemon, and calls the job's
opening.py      the first lines of the console. Pure
merging.py      makes one console of the output of all launchers. Pure
screen.py       writes that console
command.py      runs or follows the job
"""
