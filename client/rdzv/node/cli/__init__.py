"""The command line of rdzvrun, and the description of a node that it shares with the torchrun backend.

option_table.py       one row for each option: name, help text and reader
option_row.py         the type of those rows
help_texts.py         the rest of -h and --help
rdzv_conf.py          one row for each key of --rdzv-conf
values.py             the readers of single values
arguments.py          finds the options and the script in the command line
other_launchers.py    what to write in place of another launcher's option
options.py            Options: all options of rdzvrun, parsed and checked
node_options.py       NodeOptions: the part of them that both launchers have
divided.py            the macro `${16/world_size}`
services.py           the options of services, and the macros in their arguments
rescue_places.py      the folders and buckets of --rescue-dir and --rescue-from
rendezvous.py         where the nodes meet
several_addresses.py  endpoints that a launch script has made of several addresses
command.py            what a node runs, for the daemon to compare
script_source.py      reads the source of the script
first_fork.py         whether that source lets a first round be forked
tolerance.py          what the options imply about nodes that come late or are lost
variables.py          which variables are settings of a script, and which ones the hosts of --hosts get
nesting.py            keeps a launcher in a worker out of that worker's job
job_size.py           finds a job with fewer nodes than its user has started
confines.py           the limits that the launcher inherits: CPUs, threads, open files, locked memory
devices.py            counts accelerators for --nproc-per-node
numa.py               finds the CPUs for --numa-binding
chaos.py              deliberate faults
"""
