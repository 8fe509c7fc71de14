"""The folders and buckets of `--rescue-dir` and `--rescue-from`."""

from __future__ import annotations

import glob
import json
import os
import re
from contextlib import suppress
from importlib.util import find_spec
from typing import NamedTuple

from rdzv.node.cli.arguments import CommandLine, GivenText, UsageError
from rendezvousd.common.extras import install_command

LATEST = "latest"
_URL = re.compile(r"(s3|gs|az)://[\w.-]+(/[^/\s]+)*")


class RescuePlaces(NamedTuple):
    """Fields of `Options`."""

    rescue_dir: str = ""
    rescue_from: str = ""
    rescue_bucket: str = ""
    rescue_from_bucket: str = ""
    rescue_export: str = ""


def branch_option(line: CommandLine) -> GivenText | None:
    """Return the option with which the job only reads its named rescue. Raises UsageError."""
    found = [line.given["rescue_export"]] if line.text("rescue_export") else []
    if line.text("rescue_settings") == "new":
        found.append(line.given["rescue_settings"])
    if not found:
        return None
    if found[1:] or line.flag("rehearse"):
        raise UsageError("--rescue-export, --rescue-settings=new and --rehearse exclude each other: give one of them")
    if line.text("rescue_from") in ("", LATEST):
        found[0].refuse("add --rescue-from=PATH, which `rdzvctl rescues list` shows")
    return found[0]


def rescue_places(line: CommandLine) -> RescuePlaces:
    """Raises UsageError."""
    places = _of_rescues(line)
    option = branch_option(line)
    if option is not None and places.rescue_from and _is_of_point(places.rescue_from):
        option.refuse("a script with rdzv.rescue_point() loads and saves its own checkpoints")
    if not (export := line.text("rescue_export")):
        return places
    if is_url(export) or os.path.isfile(export):
        line.given["rescue_export"].refuse("expected a folder")
    return places._replace(rescue_export=os.path.abspath(export))


def _is_of_point(training: str) -> bool:
    with suppress(OSError, ValueError, TypeError), open(f"{training}.json", "rb") as file:
        return "identity" not in json.load(file) and not os.path.exists(f"{training}.pt")
    return False


def _of_rescues(line: CommandLine) -> RescuePlaces:
    """A job that continues a training in a bucket also writes there. Raises UsageError."""
    places = _of_directory(line.given["rescue_dir"]) if line.text("rescue_dir") else RescuePlaces()
    path = line.text("rescue_from")
    if path in ("", LATEST):
        return places
    given = line.given["rescue_from"]
    if os.path.isfile(f"{path}.json"):
        return places._replace(rescue_from=os.path.realpath(path))
    bucket, _, name = (_url(given) if is_url(path) else os.path.abspath(path)).rpartition("/")
    is_on_mount = glob.glob(glob.escape(f"{bucket}/trainings/{name}") + ".*")  # see rdzv.rescue.storage.places.bucket
    if "://" not in bucket and not is_on_mount:
        given.refuse("there is no such rescue; a job removes it when it succeeds")
    if (places.rescue_bucket or places.rescue_dir) not in ("", bucket):
        given.refuse(f"the job goes on in {bucket}, so leave --rescue-dir out, or give it that value")
    return RescuePlaces(rescue_bucket=bucket, rescue_from_bucket=name)


def is_url(text: str) -> bool:
    """A bucket's URL with too few slashes counts too, so that it gets an error and does not become a folder."""
    return "://" in text or text.startswith(("s3:", "gs:", "az:"))


def _of_directory(given: GivenText) -> RescuePlaces:
    if is_url(given.text):
        return RescuePlaces(rescue_bucket=_url(given))
    if os.path.isfile(given.text):
        given.refuse("expected a folder, or the URL of a bucket")
    return RescuePlaces(rescue_dir=os.path.abspath(given.text))


def _url(given: GivenText) -> str:
    url = given.text.rstrip("/")
    if re.search(r"[@?#]", url):  # `refuse` would print it
        raise UsageError(f"{given.source}: a URL must not have credentials or a query; use the store's variables")
    if not _URL.fullmatch(url):
        given.refuse("expected a folder, or s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH")
    if find_spec("obstore") is None:
        given.refuse(f"a bucket needs obstore: {install_command('bucket')}")
    return url
