"""The files of deploy/ on real schedulers, in network namespaces: `make test-platforms`."""
