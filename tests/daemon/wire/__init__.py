"""A real daemon over gRPC, and a real etcd."""
