"""Who may read the page of a daemon without tokens: the users of its own machine, each for their own jobs."""

from __future__ import annotations

import ipaddress
import socket

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from rendezvousd.common.addresses import split_endpoint
from rendezvousd.config.load import is_local
from rendezvousd.core.identity.users import TRUSTED, Caller
from rendezvousd.rpc.callers import Callers

CALLER = "caller"  # missing if a token or --insecure decides
PROBES = ("/healthz", "/readyz")
NOT_LOCAL = "without a token, this daemon serves only its own machine: start it with --secure, or with --insecure\n"
OTHER_NAME = "without a token, open this page as localhost or by an IP address, or start the daemon with --secure\n"


def local_only(callers: Callers, own_name: str) -> Middleware:
    """Return a middleware that refuses other machines, and finds the user of each request. `own_name`: of --http.

    It also refuses foreign host names. A web site can point its name at this machine, and its scripts would then read
    the jobs of the browser's user (DNS rebinding). The metrics belong to no user, so they may have any name.
    """
    names = {name.lower() for name in ("localhost", own_name, socket.gethostname())}

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path not in PROBES:
            host, port, *_ = request.get_extra_info("peername") or ("", 0)
            host = host.removeprefix("::ffff:")
            caller = request[CALLER] = await callers.at(host, port)
            if caller == Caller() and not is_local(host):
                raise web.HTTPForbidden(text=NOT_LOCAL)
            if request.path != "/metrics" and not _is_own(request, names):
                raise web.HTTPForbidden(text=OTHER_NAME)
        return await handler(request)

    return check


def _is_own(request: web.Request, names: set[str]) -> bool:
    """Return whether the request names this machine by one of these names, or by an IP address."""
    try:
        name, _ = split_endpoint(request.headers.get("Host", "localhost"), default_port=80)
        return name.lower() in names or bool(ipaddress.ip_address(name))
    except ValueError:
        return False


def caller_of(request: web.Request) -> Caller:
    caller: Caller = request.get(CALLER, TRUSTED)
    return caller
