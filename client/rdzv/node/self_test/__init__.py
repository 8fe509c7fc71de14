"""`rdzvrun --self-test`: a job that checks the nodes and their network.

node.py    its launcher, which prints the table of report.py
worker.py  its script
member.py  how its workers share and record their results
checks.py  the checks of GPUs, ports, the first all-reduce and the rates
trial.py   runs one experiment in a child process, for a limited time
cures.py   the settings that are tried if the first all-reduce fails. Pure
rates.py   which nodes are measured together, and which of them are slow. Pure

The workers' modules need only torch and the standard library. rdzv.rescue.self_test goes on with three kills.
"""
