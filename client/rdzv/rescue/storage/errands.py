"""The changes that a worker makes to its training's files while it trains. See posting.py for who runs them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TypeAlias

from msgspec import Struct

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import keeping
from rdzv.rescue.storage.places import privacy
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Damaged, Folder, parse
from rendezvousd.common.whole_files import remove, write_whole


class _Errand(Struct, frozen=True, tag=True):
    stem: bytes
    ending: str


class Put(_Errand, frozen=True):
    """Replace a file. The record of a training stays if a later round has written it. One that is gone stays so, as
    after a success, unless the errand `makes_folder`."""

    content: bytes
    makes_folder: bool = False  # if that was emptied. It records a file of the script, which no snapshot knows yet


class Append(_Errand, frozen=True):
    content: bytes


class Delete(_Errand, frozen=True):
    pass


class DeleteSpare(_Errand, frozen=True):
    """See `retention.for_room`."""


class GiveUp(_Errand, frozen=True):
    """Take all saved steps out of use, because they would soon be older than the script's checkpoint."""


Errand: TypeAlias = Put | Append | Delete | DeleteSpare | GiveUp


def run(errand: Errand) -> None:
    """Raises OSError."""
    training = os.fsdecode(errand.stem)
    folder = Folder(Path(training))
    match errand:
        case Put(ending=".json"):
            if errand.makes_folder:
                folder.put_if_missing(parse(errand.content))
            _put_record(folder, errand.content)
        case Put():
            if errand.makes_folder:
                privacy.make(folder.stem.parent)
            write_whole(folder.file(errand.ending), errand.content, is_durable=True)
        case Append():
            with folder.file(errand.ending).open("ab") as file:
                file.write(errand.content)
        case Delete():
            remove(folder.file(errand.ending))
        case DeleteSpare():
            Files(training).discard_spare()
        case GiveUp():
            keeping.set_aside_on_disk(training, 0)
            remove(folder.file(".pt"))


def _put_record(folder: Folder, content: bytes) -> None:
    """A round that could not reach a shared folder at its start still has the token of the last one that could."""
    new = parse(content)
    with suppress(Damaged):
        old = folder.load()
        has_token = "token" in old and old["token"] == new.get("token") and not old.get("is_local")
        if old.get("round") != new["round"] and not has_token:
            return
    folder.put(".json", new)
