"""The files of deploy/ on real schedulers, in network namespaces: `.ci/run platforms`."""
