"""Addresses, connections and blocking calls.

endpoints.py      parse and format `host:port`
arbiters.py       parse and format `etcd://` and `file://`
resolver.py       finds the leader of a job in its arbiter
etcd_reader.py    reads keys of etcd
address.py        the address at which other nodes reach this host
interfaces.py     the network interface for gloo and TensorPipe
node_name.py      the default name of a node
channels.py       gRPC channels to a daemon
credentials.py    tokens and certificates
guessed.py        whether a default endpoint may get the token
pinning.py        the certificate whose digest a token has
tls_problem.py    why a connection with TLS fails
store_calls.py    calls of the daemon's Store service, with retries
probe.py          checks whether a bootstrap store can be reached
run_blocking.py   blocking calls with a time limit
"""
