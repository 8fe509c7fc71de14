"""The versions and the fields of the daemon's stored formats, one fact on each line. It also runs on a release."""

import contextlib
import sqlite3
import tempfile

import msgspec

from rendezvousd.backends import local_file
from rendezvousd.core.persistence import records
from rendezvousd.leader import kept_accounts, kept_history, timeline_records

FORMATS = {
    "record": (
        [records.StoredHead, *records.LISTS.values(), *records.SINGLES.values()],
        (records.MAJOR, records.MINOR),
    ),
    "history": ([kept_history.State, kept_history.Events], kept_history.VERSION),
    "timeline": (
        [timeline_records.State, timeline_records.Points, timeline_records.RoundRecord, timeline_records.LastWords],
        timeline_records.VERSION,
    ),
    "account": ([kept_accounts.Account], (int(kept_accounts.VERSION), 0)),
}


def database():
    """Yield the facts of a new state.db."""
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(local_file.LocalFile(folder)) as file:
        file.open()
        file.commit({})
        with contextlib.closing(sqlite3.connect(file.path)) as connection:
            (newest,) = connection.execute("PRAGMA user_version").fetchone()
            yield from (f"version database {version}" for version in range(1, newest + 1))
            columns = "SELECT t.name, c.name, c.type FROM sqlite_master t, pragma_table_info(t.name) c"
            for table, column, kind in connection.execute(columns):
                yield f"stored database {table}.{column} {kind}"


def stored():
    yield from database()
    for what, (types, (major, newest)) in FORMATS.items():
        yield from (f"version {what} {major}.{minor}" for minor in range(newest + 1))
        for name, it in msgspec.json.schema_components(types)[1].items():
            yield from (f"stored {what} {name}.{key}" for key in (*it.get("properties", ()), *it.get("enum", ())))
            yield f"stored {what} {name} requires ({', '.join(it.get('required', ()))})"


if __name__ == "__main__":
    print(*sorted(stored()), sep="\n")
