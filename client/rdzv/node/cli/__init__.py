"""The command line of rdzvrun.

options.py          Options: all options, parsed and checked
arguments.py        finds the options and the script in the command line
option_table.py     all options with their help texts
values.py           converts single values
rdzv_conf.py        the keys of --rdzv-conf
devices.py          counts accelerators for --nproc-per-node
chaos.py            deliberate faults
"""
