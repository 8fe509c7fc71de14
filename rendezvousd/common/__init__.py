"""What the daemon and its clients share. Clients import only this, `v1` and `etcd_pb`. Nothing here imports gRPC."""
