"""Check the sizes of a job against its node multiple and its segments."""

from __future__ import annotations

from rendezvousd.core.errors import BadRequest
from rendezvousd.core.model import JobSpec


def check_shape(spec: JobSpec) -> None:
    """Raises BadRequest if no round could have one of the job's sizes."""
    sizes = {"min_nodes": spec.min_nodes, "max_nodes": spec.max_nodes, "target_nodes": spec.target_nodes}
    for name, size in sizes.items():
        if size % spec.unit:
            raise BadRequest(f"{name}={size}: expected a multiple of {spec.unit} (node_multiple, segment_size)")
