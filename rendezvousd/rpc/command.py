"""Read the command of a node."""

from __future__ import annotations

from rendezvousd.core.command import Command
from rendezvousd.core.errors import BadRequest
from rendezvousd.v1 import rendezvous_pb2 as pb

TEXT_MAX = 512  # characters of each field


def read_command(spec: pb.Spec) -> Command | None:
    """Return the command. None: the node has sent none. Raises BadRequest."""
    if not spec.HasField("command"):
        return None
    texts = {name: getattr(spec.command, name) for name in Command.__struct_fields__}
    for name, text in texts.items():
        if len(text) > TEXT_MAX:
            raise BadRequest(f"spec.command.{name} has {len(text)} characters, more than {TEXT_MAX}")
    return Command(**texts)
