"""Warm starts: the modules of ../zygote.py, and the spawner's side of them. docs/concepts/fast-restarts.md has the
behaviour.

zygotes.py             the spawner's side of the zygotes
zygote_process.py      one of them
warming.py             the zygote that is importing more
head_start.py          whether a restart waits for it
worker_imports.py      reads what the workers import
reserves.py            processes that the zygote forks in advance
preload/               imports modules in the zygote, and hands them to the script
huge_pages.py          makes forks of the zygote cheaper
quick_exit.py          ends a forked worker quickly
late_settings.py       applies settings that the script makes after the preload
script_variables.py    finds variables that a script sets, from its source
shown_settings.py      and from a first round of new processes
"""
