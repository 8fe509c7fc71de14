"""Tokens for the page: in a header, or in a cookie after the login form."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Middleware

from rendezvousd.rpc.tokens import Grant, Tokens

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

COOKIE = "rendezvousd"
# A function that returns whether the token of an open request is still valid. Missing if the daemon has no tokens.
STILL_ALLOWED = "still_allowed"
JOBS = "jobs"  # the pattern of the token for run ids; missing in the same case
IS_OPERATOR = "is_operator"  # missing in the same case
OPEN = ("/healthz", "/readyz", "/login", "/static/")  # probes have no token, and the form needs its style
SEES = frozenset({"reader", "operator"})
FORM = Path(__file__).with_name("static") / "login.html"


def protected(tokens: Tokens) -> Middleware:
    """Return a middleware that requires a token with a role that may see jobs."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path.startswith(OPEN):
            return await handler(request)
        scheme, _, secret = request.headers.get("Authorization", "").partition(" ")
        given = secret if scheme.lower() == "bearer" else request.cookies.get(COOKIE, "")
        grant = _find(tokens, given)
        if grant is None:
            if request.path == "/":
                raise web.HTTPSeeOther("/login")
            raise web.HTTPUnauthorized(text="a token with the role reader or operator is required\n")
        if not _covers(request, grant):
            raise web.HTTPForbidden(text=f"Token {grant.token.name} is not for this job.\n")
        jobs = request[JOBS] = grant.token.jobs
        request[IS_OPERATOR] = "operator" in grant.roles
        request[STILL_ALLOWED] = lambda: (now := _find(tokens, given)) is not None and now.token.jobs == jobs
        return await handler(request)

    return check


def _find(tokens: Tokens, given: str) -> Grant | None:
    """Return what the holder of a token may do, if it may see jobs."""
    grant = tokens.find(given) if given else None
    return grant if grant is not None and grant.roles & SEES else None


def _covers(request: web.Request, grant: Grant) -> bool:
    """Return whether the token is for the job that is asked for. Lists and metrics are filtered."""
    run_id = request.query.get("id", "")
    return not request.path.startswith("/api/") or not run_id or grant.covers(run_id)


def routes(tokens: Tokens) -> list[web.RouteDef]:
    """Return the routes of the login form."""
    refused = FORM.read_text().replace(" hidden>", ">")

    async def form(request: web.Request) -> web.StreamResponse:
        """An address may have the token of a reader. Others stay out of the history of a browser."""
        given = request.query.get("token", "")
        grant = _find(tokens, given)
        return admit(request, given) if grant is not None and grant.roles == {"reader"} else web.FileResponse(FORM)

    async def log_in(request: web.Request) -> web.StreamResponse:
        given = str((await request.post()).get("token", "")).strip()
        if _find(tokens, given) is None:
            return web.Response(text=refused, content_type="text/html", status=401)
        return admit(request, given)

    def admit(request: web.Request, given: str) -> web.StreamResponse:
        reply = web.HTTPSeeOther("/")
        reply.set_cookie(COOKIE, given, httponly=True, samesite="Strict", secure=request.secure)
        return reply

    return [web.get("/login", form), web.post("/login", log_in)]
