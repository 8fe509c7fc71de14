"""The faults that a worker can cause in its own stand-in libraries."""

import ctypes

ECC_UNCORRECTABLE = 214  # a cudaError_t

_process = ctypes.CDLL(None)


def long_kernel(seconds):
    """Keep the default stream busy."""
    _process.stand_in_long_kernel(int(1000 * seconds))


def device_error(code=ECC_UNCORRECTABLE):
    """Let all further CUDA calls of this process fail."""
    _process.stand_in_device_error(code)


def network_error():
    """Give ncclRemoteError to all communicators that this process has now. Their peers wait. Later ones work."""
    _process.stand_in_network_error()


def die_in_init():
    """Kill this process inside its next initialisation of a communicator, for which its peers then wait."""
    _process.stand_in_die_in_init()


def communicators(*, only_blocking=False):
    """Return how many communicators of this process are neither aborted nor destroyed."""
    return _process.stand_in_communicators(only_blocking)
