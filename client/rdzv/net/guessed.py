"""An endpoint that the user has not named is a port of this host, on which any user may listen."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint
from rendezvousd.common.tcp_sockets import other_listener


def why_no_token(endpoint: Endpoint, option: str, environ: Mapping[str, str] | None = None) -> str:
    """Return why the token must not be sent to this guessed endpoint. Empty: it may, or there is none. `option` names
    an endpoint. Blocks.

    Rule "Guessed endpoint": A token is not sent in plain text to a default port on which another user listens.
    Why: On a login node, that user would get the token of the cluster. With TLS, only its daemon receives it.
    Checked in tests/daemon/wire/test_users.py.
    """
    if not credentials.is_given(environ) or credentials.uses_tls(environ):
        return ""
    if (uid := other_listener(endpoint.port)) is None:
        return ""
    return f"another user (uid {uid}) listens at {endpoint}, and gets no token: name your daemon with {option}"
