"""Which saved steps stay. Pure."""

SPARED_CHECKPOINTS = 2  # of the size of a snapshot, for which a write leaves room
SPARE_BYTES = 1 << 20  # for the small files of a checkpoint


def room_needed(snapshot_bytes: int) -> int:
    """Return the free bytes that the folder must have before a write."""
    return (1 + SPARED_CHECKPOINTS) * snapshot_bytes
