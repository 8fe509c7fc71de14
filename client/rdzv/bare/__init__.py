"""Programs that run by path with the standard library alone, and their modules.

The workers' Python may have nothing else, not even `rdzv`. So each of the four programs first registers this directory
as the package `_rdzv_bare`, which lets all modules use relative imports. It also removes the directory from
`sys.path`, where the imports of a script or of torch must not search.

keeper.py              ends everything below it if the launcher or the spawner dies
spawner.py             starts, stops and reaps processes
starting.py            starts a process by fork and exec
zygotes.py             the spawner's side of the zygotes
zygote_process.py      one of them
warming.py             the zygote that is importing more
worker_imports.py      reads what the workers import
reserves.py            processes that the zygote forks in advance
zygote.py              has imported torch, and forks workers
preload/               imports modules in the zygote, and hands them to the script
huge_pages.py          makes forks of the zygote cheaper
quick_exit.py          ends a forked worker quickly
late_settings.py       applies settings that the script makes after the preload
script_variables.py    finds variables that a script sets, from its source
script.py              runs a script like `python -u script.py`
optimizer_steps.py     --progress=optimizer
store_server.py        serves the bootstrap stores
bare_torch.py          imports torch's TCPStore without the rest of torch, and serves one
prctl.py               Linux's prctl(2)
wire.py                messages between two of these processes
signal_state.py        signals that these processes ignore, and the settings of workers
proc_title.py          what `ps` shows
proc_tree.py           process trees from /proc
kill_tree.py           kills everything below a process
pid_namespace.py       --isolate=pid
"""
