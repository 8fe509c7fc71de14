"""Who may read the page of a daemon without tokens: the users of its own machine, each for their own jobs."""

from __future__ import annotations

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from rendezvousd.config.load import is_local
from rendezvousd.core.identity.users import TRUSTED, Caller
from rendezvousd.rpc.callers import Callers

CALLER = "caller"  # missing if a token or --insecure decides
PROBES = ("/healthz", "/readyz")
NOT_LOCAL = "without a token, this daemon serves only its own machine: start it with --secure, or with --insecure\n"


def local_only(callers: Callers) -> Middleware:
    """Return a middleware that refuses other machines, and finds the user of each request."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path not in PROBES:
            host, port, *_ = request.get_extra_info("peername") or ("", 0)
            host = host.removeprefix("::ffff:")
            caller = request[CALLER] = await callers.at(host, port)
            if caller == Caller() and not is_local(host):
                raise web.HTTPForbidden(text=NOT_LOCAL)
        return await handler(request)

    return check


def caller_of(request: web.Request) -> Caller:
    caller: Caller = request.get(CALLER, TRUSTED)
    return caller
