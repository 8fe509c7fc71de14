"""The settings of the AWS tools, as options of obstore. Without botocore, only variables count."""

from __future__ import annotations

import os
import re
import threading
import time
from datetime import datetime, timedelta, timezone
from importlib.util import find_spec
from typing import Any
from urllib.parse import urlsplit

from rdzv.state.errors import Refused, Unreachable

NO_KEYS = "no keys for AWS are found in the variables, in ~/.aws, or as a role of the instance"
SESSION_S = 300.0  # keys without an expiry are looked up again after this
_FILES = {"AWS_CONFIG_FILE": "~/.aws/config", "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials"}
_OTHER_REGION = re.compile("redirect without LOCATION|AuthorizationHeaderMalformed|IllegalLocationConstraint")


class Aws:
    """The settings for one bucket. A variable overrides the profile. Calls raise the errors of botocore."""

    def __init__(self, bucket: str) -> None:
        profile: dict[str, Any] = {}
        service: dict[str, Any] = {}
        self.keys: Keys | None = None  # None: obstore finds them
        if find_spec("botocore") is not None:
            session = _session()
            profile = session.get_scoped_config()
            service = session.full_config.get("services", {}).get(profile.get("services"), {}).get("s3") or {}
            if not _variable("AWS_ACCESS_KEY_ID", "AWS_SKIP_SIGNATURE"):
                self.keys = Keys()
        self._bucket = bucket
        self._region = _variable("AWS_REGION", "AWS_DEFAULT_REGION") or profile.get("region") or "us-east-1"
        self.ca_file: str = os.path.expanduser(_variable("AWS_CA_BUNDLE") or profile.get("ca_bundle", ""))
        in_profile = service.get("endpoint_url") or profile.get("endpoint_url", "")
        self._endpoint: str = _variable("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT") or in_profile
        has_address = re.fullmatch(r"[\d.]+|.*:.*", urlsplit(self._endpoint).hostname or "")
        can_be_virtual = not has_address and re.fullmatch(r"[a-z0-9-]+", bucket)
        self._is_virtual = can_be_virtual and (profile.get("s3") or {}).get("addressing_style") == "virtual"

    def config(self) -> dict[str, Any]:
        found: dict[str, Any] = {"region": self._region}
        if self._is_virtual:
            found["virtual_hosted_style_request"] = True
        if self._endpoint:
            found["endpoint"] = self._bucket_url() if self._is_virtual else self._endpoint
        if self._is_virtual and _variable("AWS_ENDPOINT_URL_S3"):  # obstore prefers this variable to `endpoint`
            found["aws_endpoint_url_s3"] = found["endpoint"]
        return found

    def follow_region(self, error: str) -> bool:
        """Take the region that the store names, if this error is about that. Return whether it has named one."""
        if not _OTHER_REGION.search(error):
            return False
        named = re.search(r"<Region>([\w-]+)</Region>", error)
        region = named[1] if named else self._ask_for_region()
        if not re.fullmatch(r"[\w-]+", region):
            return False
        self._region = region
        return True

    def _bucket_url(self) -> str:
        endpoint = self._endpoint.rstrip("/") or f"https://s3.{self._region}.amazonaws.com"
        return endpoint.replace("://", f"://{self._bucket}.", 1) if self._is_virtual else f"{endpoint}/{self._bucket}"

    def _ask_for_region(self) -> str:
        """obstore drops the headers of a redirect. S3 also sends this one with its refusal of an unsigned request."""
        import ssl
        import urllib.error
        import urllib.request

        request = urllib.request.Request(self._bucket_url(), method="HEAD")
        context = ssl.create_default_context(cafile=self.ca_file or None)
        try:
            reply = urllib.request.urlopen(request, timeout=5, context=context)
        except urllib.error.HTTPError as refusal:
            reply = refusal
        except OSError as error:
            raise Unreachable(f"cannot ask for the bucket's region ({error}); set AWS_REGION") from None
        with reply:
            return str(reply.headers.get("x-amz-bucket-region", ""))


class Keys:
    """A provider of credentials for obstore. botocore renews those that expire, but it reads each file only once."""

    refresh_threshold = timedelta(0)  # obstore reads this

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._credentials: Any = None
        self._stamps: list[int] = []
        self._read_at = 0.0

    def __call__(self) -> dict[str, Any]:
        with self._lock:
            keys = self._present().get_frozen_credentials()
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            "expires_at": datetime.now(timezone.utc),  # so obstore asks for each request, as the AWS tools do
        }

    def _present(self) -> Any:
        paths = (os.path.expanduser(os.environ.get(name, default)) for name, default in _FILES.items())
        stamps = [os.stat(path).st_mtime_ns for path in paths if os.path.exists(path)]
        is_old = not hasattr(self._credentials, "refresh_needed") and time.monotonic() > self._read_at + SESSION_S
        if self._credentials is None or stamps != self._stamps or is_old:
            self._credentials = _session().get_credentials() or self._credentials  # a file may be half written
            self._stamps = stamps
            self._read_at = time.monotonic()
        if self._credentials is None:
            raise Refused(NO_KEYS)
        return self._credentials


def _session() -> Any:
    from botocore.session import Session

    return Session()


def _variable(*names: str) -> str:
    return next(filter(None, map(os.environ.get, names)), "")
