"""The command line of rdzvrun, and the description of a node that it shares with the torchrun backend.

option_table.py  one row for each option: name, help text and reader
rdzv_conf.py     one row for each key of --rdzv-conf
values.py        the readers of single values
arguments.py     finds the options and the script in the command line
options.py       Options: all options of rdzvrun, parsed and checked
node_options.py  NodeOptions: the part of them that both launchers have
rendezvous.py    where the nodes meet
command.py       what a node runs, for the daemon to compare
nesting.py       keeps a launcher in a worker out of that worker's job
devices.py       counts accelerators for --nproc-per-node
numa.py          finds the CPUs for --numa-binding
chaos.py         deliberate faults
"""
