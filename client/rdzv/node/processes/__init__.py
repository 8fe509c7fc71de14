"""The processes of one node, and the modules that start, watch and stop them.

    launcher              rdzvrun. It has asyncio and gRPC threads, so it must never fork
    └ keeper              bare/keeper.py: ends everything below it if the launcher or the spawner dies, or at the end
                          of a worker lease
      └ spawner           bare/spawner.py, a fork of the keeper: starts, stops and reaps all processes below it
        ├ zygote          bare/zygote.py: has imported torch, and forks workers, one of them in advance
        ├ worker          its parent is the spawner, however it was started
        └ store server    bare/store_server.py: serves the bootstrap stores

    Modules of the launcher
    supervisor.py         starts, watches and stops processes through the spawner
    children.py           what it knows of them
    scribe_process.py     the child that writes log files
    spawner_process.py    starts the keeper and the spawner, and cleans up after them
    stores.py             the node's bootstrap stores
    ports.py              the ports of bootstrap stores
    interpreter.py        checks the workers' Python
    debugger.py           lets a debugger attach to the workers, and to no helper
    facts.py              commands to the supervisor, and the facts that it reports
    exits.py              texts for exit codes and signals
    scratch.py            temporary directory for error files and the workers' token
    link.py               a socket to another process of the node, in the event loop

The programs in bare/ run by path and import only the standard library, and torch where it is their task. Keeper and
spawner run without site-packages, to start within a few hundredths of a second. Zygote and store server run in the
workers' Python, which may not have this package.

This needs Linux (subreapers, parent-death signals), with any kernel that torch supports.
"""
