"""The `Storage` at an s3://, gs:// or az:// URL.

A request is retried only briefly, because a search for saved steps repeats its calls, and may not need the bucket.
The parts of an upload are the exception: they cannot be repeated from outside.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import unquote, urlsplit

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.places.aws import Aws
from rdzv.rescue.storage.places.store_errors import NoSuchFile, PastEnd, translated
from rdzv.rescue.storage.places.transfers import ONE_PART, Parts

T = TypeVar("T")

BRIEF_S = 1.0
REQUEST_S = 60.0
PART_RETRY_S = 70.0  # from its first try, so a request that has stalled gets a second one
DELETED_AT_ONCE = 500


class Objects:
    def __init__(self, url: str, on_reply: Callable[[], None]) -> None:
        self._url = url
        self._on_reply = on_reply
        with translated():
            self._aws = Aws(url.split("/")[2]) if url.startswith("s3://") else None
        self._stores: dict[bool, Any] = {}  # by `for_parts`

    def put(self, name: str, content: bytes | Iterable[bytes], parts: Parts = ONE_PART) -> None:
        if isinstance(content, bytes):
            self._request(lambda store: store.put(name, content))
            return
        with translated():
            self._store(for_parts=True).put(name, content, chunk_size=parts.size, max_concurrency=parts.at_once)

    def get(self, name: str, span: range) -> bytes:
        if not span:
            return b""
        try:
            return bytes(self._request(lambda store: store.get_range(name, start=span.start, end=span.stop)))
        except NoSuchFile as why:
            raise FileNotFoundError(str(why)) from None
        except PastEnd:
            log_swallowed()
            return b""

    def names(self, folder: str) -> list[str]:
        def read(store: Any) -> list[str]:
            found = []
            for (entry,) in store.list(folder, chunk_size=1):  # a larger chunk may wait for several pages
                found.append(entry["path"])
                self._on_reply()
            return sorted(found)

        return self._request(read)

    def delete(self, names: Sequence[str]) -> None:
        for first in range(0, len(names), DELETED_AT_ONCE):
            batch = names[first : first + DELETED_AT_ONCE]
            try:
                self._delete(batch)
            except NoSuchFile:  # another node removes them too. Azure and Google then end the batch
                log_swallowed()
                for name in batch:
                    with suppress(NoSuchFile):
                        self._delete([name])

    def _delete(self, names: Sequence[str]) -> None:
        self._request(lambda store: store.delete(list(names)))

    def _request(self, make: Callable[[Any], T]) -> T:
        with translated():
            try:
                result = make(self._store(for_parts=False))
            except Exception as error:
                if self._aws is None or not self._aws.follow_region(str(error)):
                    raise
                self._stores = {}
                result = make(self._store(for_parts=False))
        self._on_reply()
        return result

    def _store(self, *, for_parts: bool) -> Any:
        stores = self._stores
        if for_parts not in stores:
            stores[for_parts] = self._open(for_parts=for_parts)
        return stores[for_parts]

    def _open(self, *, for_parts: bool) -> Any:
        from obstore.exceptions import UnknownConfigurationKeyError
        from obstore.store import S3Store, from_url

        aws = self._aws
        config = _azure_config() if self._url.startswith("az://") else {}
        if aws is not None:
            config = aws.config()
        if aws is not None and for_parts and "AWS_UNSIGNED_PAYLOAD" not in os.environ:
            config["unsigned_payload"] = True  # SHA-256 would take most of the CPU time, and a shard has checksums
        if aws is not None and aws.keys is not None:
            aws.keys()  # obstore would bury its error
            config["credential_provider"] = aws.keys
        retry_s = PART_RETRY_S if for_parts else BRIEF_S
        backoff = {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=3), "base": 2}
        config["retry_config"] = {"max_retries": 1000, "retry_timeout": timedelta(seconds=retry_s), "backoff": backoff}
        # Only an endpoint that the user has named can be without TLS.
        client: Any = {"connect_timeout": "5s", "timeout": timedelta(seconds=REQUEST_S), "allow_http": True}
        make: Callable[..., Any] = partial(from_url, self._url, **config)
        if "aws_endpoint_url_s3" in config:  # `from_url` rejects this key
            url = urlsplit(self._url)
            make = partial(S3Store, url.netloc, prefix=unquote(url.path), **config)
        if aws is not None and aws.ca_file:
            with suppress(UnknownConfigurationKeyError):  # an older obstore knows only SSL_CERT_FILE
                return make(client_options=client | {"root_certificate": Path(aws.ca_file).read_bytes()})
        return make(client_options=client)


def _azure_config() -> dict[str, Any]:
    """Return what the variables of Azure's command line say, unless those of obstore name an account."""
    if "AZURE_STORAGE_ACCOUNT_NAME" in os.environ:
        return {}
    pairs = (pair.partition("=") for pair in os.environ.get("AZURE_STORAGE_CONNECTION_STRING", "").split(";"))
    fields = {name.strip().lower(): value for name, _, value in pairs}
    endpoint = fields.get("blobendpoint", "")
    in_endpoint = endpoint.partition("://")[2].partition(".")[0]
    account = fields.get("accountname") or in_endpoint or os.environ.get("AZURE_STORAGE_ACCOUNT")
    if not endpoint and "endpointsuffix" in fields:
        endpoint = f"https://{account}.blob.{fields['endpointsuffix']}"
    found = {
        "account_name": account,
        "account_key": fields.get("accountkey") or os.environ.get("AZURE_STORAGE_KEY"),
        "sas_key": fields.get("sharedaccesssignature"),
        "endpoint": endpoint,
    }
    return {name: value for name, value in found.items() if value}
