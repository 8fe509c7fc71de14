"""What a mover gets from its launcher at its start."""

from __future__ import annotations

from msgspec import Struct

VARIABLE = "RENDEZVOUSD_MOVER"  # has the settings as JSON
DOOR_FD = 3
READY = "the mover is ready"  # its line on stderr, after its imports


class Settings(Struct, frozen=True, kw_only=True):
    launcher: str
    uses_tls: bool = False
    bandwidth: float | None = None  # bytes a second; None: auto
    bucket: str = ""  # a URL, or the path of a mount without rename
    lineage: str = ""  # these three are as in `Owner`
    chain: str = ""
    run: str = ""
    continued: str = ""  # the lineage, the chain or the key of the training that the job continues
    is_verbose: bool = False
