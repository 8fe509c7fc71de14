"""`--compile-cache`: carry the caches of Inductor and Triton between hosts and jobs.

carrier.py   when a launcher takes and publishes, and how long it waits
archives.py  the files in the shared folder
host.py      the private folder, and the properties of a host that compiled code depends on

rdzv.node.agent.preload.taken_files decides when a round is tried again without the files.
"""
