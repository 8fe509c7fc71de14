"""Programs that run by path with the standard library alone, and their modules.

The workers' Python may have nothing else, not even `rdzv`. So each of the four programs first registers this directory
as the package `_rdzv_bare`, which lets all modules use relative imports. It also removes the directory from
`sys.path`, where the imports of a script or of torch must not search.

keeper.py              ends everything below it if the launcher or the spawner dies
spawner.py             starts, stops and reaps processes
background.py          what goes on after a success
copier.py              passes on its output
starting.py            starts a process by fork and exec
zygote.py              has imported torch, and forks workers
warm/                  all else that makes a restart quick
wrapped/               what runs in the processes of a command under --wrap
script.py              runs a script like `python -u script.py`
hooks.py               what the count of steps and --rescue add to a script
lending.py             lets those hooks import rdzv in a Python that lacks it
crashes.py             prints the stack of a worker that crashes
gloo_threads.py        lets gloo's threads finish before a worker exits
unlisted.py            hides the folder of rescues from a script's listings
stale_keys.py          warns a script that makes its process group again
own_port.py            warns a script that waits for a store at its own port
store_server.py        serves the bootstrap stores
scribe.py              writes the log files
bare_torch.py          imports torch's TCPStore without the rest of torch, and serves one
prctl.py               Linux's prctl(2)
wire.py                messages between two of these processes
signal_state.py        signals that these processes ignore, and the settings of workers
proc_title.py          what `ps` shows
proc_tree.py           processes and their trees, from /proc
kill_tree.py           kills everything below a process
pid_namespace.py       --isolate=pid
"""
