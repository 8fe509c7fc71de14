"""Let the kernels of the stand-in GPUs compute, from the moment at which a process chooses its GPU."""

import functools
import sys

from rdzv.bare.hooks import AfterImport


@functools.cache
def _install():
    from tests.cuda import kernels

    kernels.install()


def _wrap(cuda):
    stock = cuda.set_device

    def set_device(device):
        _install()
        stock(device)

    cuda.set_device = set_device


sys.meta_path.insert(0, AfterImport([("torch.cuda", _wrap)]))
