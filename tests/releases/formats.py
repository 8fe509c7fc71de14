"""The versions and the fields of the daemon's stored formats, one fact on each line. It also runs on a release."""

import msgspec

from rendezvousd.core import records
from rendezvousd.leader import kept_history, timeline_records

LAST_WORDS = [timeline_records.LastWords] if timeline_records.VERSION > (1, 0) else []
FORMATS = {
    "record": (
        [records.StoredHead, *records.LISTS.values(), *records.SINGLES.values()],
        (records.MAJOR, records.MINOR),
    ),
    "history": ([kept_history.State, kept_history.Events], kept_history.VERSION),
    "timeline": (
        [timeline_records.State, timeline_records.Points, timeline_records.RoundRecord, *LAST_WORDS],
        timeline_records.VERSION,
    ),
}


def stored():
    for what, (types, (major, newest)) in FORMATS.items():
        yield from (f"version {what} {major}.{minor}" for minor in range(newest + 1))
        for name, it in msgspec.json.schema_components(types)[1].items():
            yield from (f"stored {what} {name}.{key}" for key in (*it.get("properties", ()), *it.get("enum", ())))
            yield f"stored {what} {name} requires ({', '.join(it.get('required', ()))})"


if __name__ == "__main__":
    print(*sorted(stored()), sep="\n")
