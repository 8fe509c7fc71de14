"""Where jobs and their stores are kept: in memory, in a local file, in a shared folder or in etcd.

base.py           the interfaces of a backend
memory.py         jobs in the memory of this process
tables.py         named tables of records, which the next two kinds make durable
folder.py         jobs and stores in those tables

The local backend:

local_state.py    its tables
local_file.py     their SQLite file
live_marks.py     marks that show the next daemon which jobs were still live

A shared folder:

folder_state.py   its tables
folder_files.py   its system calls, outside the event loop
folder_sweep.py   removes what jobs have left long ago
baton.py          the file whose holder leads

etcd:

etcd.py           jobs
etcd_store.py     the content of their stores
etcd_order.py     keeps the writes of one leader in order
etcd_client.py    a client for its v3 API
etcd_endpoint.py  the connection to one member
etcd_errors.py    what its errors mean
etcd_health.py    its health, in words
migrations.py     reads the records of release 0.1
"""
