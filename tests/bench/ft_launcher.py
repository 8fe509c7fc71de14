"""Run NVRx's `ft_launcher` on a machine without GPUs, where its check of the GPUs would refuse the node."""

from nvidia_resiliency_ext.fault_tolerance.launcher import main
from nvidia_resiliency_ext.shared_utils.health_check import GPUHealthCheck

if __name__ == "__main__":
    GPUHealthCheck.__call__ = lambda _check: True
    main()
