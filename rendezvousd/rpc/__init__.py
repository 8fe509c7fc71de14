"""The gRPC server. It checks and converts messages, and leaves the decisions about jobs to the engine.

server.py            the services, and the options of the server
shared_port.py       one port for a hosted daemon and the bootstrap store
other_daemon.py      which daemon already has a port
status.py            the gRPC code of each refusal
call_times.py        measures calls

The stream of a node:

join.py              the Join stream
batches.py           lets the streams of a large job begin together
version_skew.py      refuses a launcher that is too old or too new
spec.py              reads its options
convert.py           reads its reports
convert_work.py      reads the work in a report
convert_progress.py  reads the progress in a heartbeat
bounds.py            the limits of all those fields
replies.py           converts the values of the core to messages
render.py            the replies to nodes, as bytes

The calls of operators:

operator.py          those that read or change a job
views.py             jobs as people and tools see them
events.py            WatchEvents
logs.py              GetLogs and SendLogs
profiles.py          GetProfile and SendProfile
saving.py            the result of Save
stacks.py            GetStacks
startups.py          GetStartups
daemon_info.py       GetDaemon
health.py            grpc.health.v1
reflection.py        the reflection service

The store:

store.py             the Store service
waiters.py           callers that wait for a key
durable.py           no caller receives a change before it is written
store_writes.py      the rate and the count of those writes

Access:

admission.py         the first look at each call
tls.py               the certificates of the server
tokens.py            which token may do what
permissions.py       checks the token or the certificate of a call
refused_nodes.py     launchers whose tokens were refused lately
callers.py           which user is at the other end of a connection
local_clients.py     recognises a client on this host that sends no proof
own_jobs.py          keeps users to their own jobs on a daemon without a token
"""
