"""Evaluate the history of a life. It knows the manual and the plain runs of the program, and none of our code. Pure.

verdict.py         applies all rules, and then the excuses
results.py         the rules about weights, samples and files
progress.py        the rules about repeated and lost steps
stepping_aside.py  the rules about a job that runs without its rescue
stretches.py       what each round has done in each training
excuses.py         the limits that the manual states
"""
