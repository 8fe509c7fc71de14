"""Builds the `Work` of a node's report from the names of its fields, whichever group has them."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.work import Work

_GROUPS = [name for name in Work.__struct_fields__ if name.startswith("for_")]
_GROUP_OF = {field: group for group in _GROUPS for field in getattr(Work(), group).__struct_fields__}


def work_with(base: Work | None = None, /, **fields: object) -> Work:
    """Return `base`, or else an idle work, with these values."""
    work = base or Work()
    for name, value in fields.items():
        if (group := _GROUP_OF.get(name)) is not None:
            name, value = group, replace(getattr(work, group), **{name: value})
        work = replace(work, **{name: value})
    return work
