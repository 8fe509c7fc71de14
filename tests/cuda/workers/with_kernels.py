"""For `--preload` in the self-test, whose copy of a shard takes samples with kernels."""

from tests.cuda import kernels

kernels.install()
