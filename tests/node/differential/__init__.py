"""Run drawn jobs under torchrun and under rdzvrun, and compare what they have done.

habits.py    what scripts do
cases.py     draws a job: its launch lines, its environment, its stdout and its script
running.py   runs it under one launcher, and observes it
search.py    compares both runs of one seed
intended.py  the intended differences, which are also the table in the manual
"""
