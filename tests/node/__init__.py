"""The launcher: `rdzvrun`, its processes, and the backend for torchrun."""
