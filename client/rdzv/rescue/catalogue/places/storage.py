"""Four operations that a bucket has, and also a mounted bucket that can neither rename nor append."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

from rdzv.rescue.catalogue.places import privacy
from rdzv.rescue.catalogue.places.place import ABSENT
from rdzv.state.errors import Refused, Unreachable
from rendezvousd.common.text import one_line

PART_BYTES = 16 << 20  # S3 allows 10,000 parts
PARTS_AT_ONCE = 4
RETRY_S = 60  # counted from the first try of a part, which a busy store may take long to refuse
_PASSING = re.compile(r"status code: (5\d\d|408|429)|HTTP error|timed out|Could not connect")
_SECRET_NAME = re.compile("KEY|SECRET|TOKEN|PASSWORD|SAS|CREDENTIAL", re.IGNORECASE)


class Storage(Protocol):
    """Names are relative paths. All calls block, and raise OSError or Refused."""

    def put(self, name: str, content: bytes | Iterable[bytes]) -> None:
        """Write a new file, once and in order. A failure may leave a part of it."""

    def get(self, name: str, span: range) -> bytes:
        """Return these bytes of a file, as far as it has them."""

    def names(self, folder: str) -> list[str]:
        """Return the names of all files below a folder."""

    def delete(self, names: Sequence[str]) -> None:
        """Remove those of these files that exist."""


def open_storage(place: str) -> Storage:
    """Return the storage at a URL or a path. Raises Refused."""
    return Objects(place) if "://" in place else Mount(Path(place))


class Mount:
    def __init__(self, top: Path) -> None:
        self._top = top

    def put(self, name: str, content: bytes | Iterable[bytes]) -> None:
        privacy.make(self._top / Path(name).parts[0])
        path = self._top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            file.writelines([content] if isinstance(content, bytes) else content)
            file.flush()
            os.fsync(file.fileno())

    def get(self, name: str, span: range) -> bytes:
        with (self._top / name).open("rb") as file:
            return os.pread(file.fileno(), len(span), span.start)

    def names(self, folder: str) -> list[str]:
        if privacy.is_of_stranger(self._top / Path(folder).parts[0]):
            raise Refused(f"{folder} there belongs to another user")
        walk = os.walk(self._top / folder, onerror=_unless_absent)
        paths = (Path(parent, name) for parent, _, names in walk for name in names)
        return sorted(str(path.relative_to(self._top)) for path in paths)

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            (self._top / name).unlink(missing_ok=True)
            with suppress(OSError):  # it has other files
                for folder in Path(name).parents[:-1]:
                    (self._top / folder).rmdir()


class Objects:
    def __init__(self, url: str) -> None:
        with _without_secrets():
            from obstore.store import from_url

            self._store = from_url(
                url,
                client_options={"connect_timeout": "5s", "timeout": "120s"} | _http_option(),
                retry_config={"max_retries": 4, "retry_timeout": timedelta(seconds=RETRY_S)},
                **_aws_options() if url.startswith("s3://") else {},
            )

    def put(self, name: str, content: bytes | Iterable[bytes]) -> None:
        with _without_secrets():
            self._store.put(name, content, chunk_size=PART_BYTES, max_concurrency=PARTS_AT_ONCE)

    def get(self, name: str, span: range) -> bytes:
        with _without_secrets():
            return bytes(self._store.get_range(name, start=span.start, end=span.stop)) if span else b""

    def names(self, folder: str) -> list[str]:
        with _without_secrets():
            return sorted(entry["path"] for page in self._store.list(folder) for entry in page)

    def delete(self, names: Sequence[str]) -> None:
        with _without_secrets(), suppress(FileNotFoundError):  # another node removes them too
            if names:
                self._store.delete(list(names))


def _unless_absent(error: OSError) -> None:
    if not isinstance(error, ABSENT):
        raise error


def _http_option() -> Any:
    """Allow an endpoint without TLS if the user has named one."""
    names = "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AZURE_STORAGE_ENDPOINT"
    return {"allow_http": any(os.environ.get(name, "").startswith("http://") for name in names)}


def _aws_options() -> dict[str, Any]:
    """obstore does not read ~/.aws, so boto3 finds the credentials if it is installed."""
    if "AWS_ACCESS_KEY_ID" in os.environ or find_spec("boto3") is None:
        return {}
    from obstore.auth.boto3 import Boto3CredentialProvider

    return {"credential_provider": Boto3CredentialProvider()}


@contextmanager
def _without_secrets() -> Iterator[None]:
    try:
        yield
    except Refused:
        raise
    except Exception as error:  # noqa: BLE001  obstore and the providers of credentials have no common base
        line = redacted(str(error), os.environ) or type(error).__name__
        raise (Unreachable if _PASSING.search(str(error)) else Refused)(line) from None


def redacted(text: str, environ: Mapping[str, str]) -> str:
    """Return one line of a store's error. Its URLs may have signatures, and the body of its reply may quote a token."""
    code = re.search(r"<Code>(\w{1,60})</Code>", text)
    line = re.split(r"[\n<{]", text, maxsplit=1)[0]
    line = re.sub(r"\?\S*|(?<=://)[^/\s]*@", "", line)
    for name, value in environ.items():
        if _SECRET_NAME.search(name) and len(value) >= 8:
            line = line.replace(value, "***")
    return one_line(line.rstrip(": ")[:400] + (f" ({code[1]})" if code else ""))
