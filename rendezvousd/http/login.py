"""Tokens for the page: in a header, or in a cookie after the login form."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Middleware

from rendezvousd.rpc.tokens import Grant, Tokens

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

JOBS = "jobs"  # the pattern of the token for run ids; missing if the daemon has no tokens
IS_OPERATOR = "is_operator"  # missing in the same case
HAS_COOKIE = "has_cookie"  # the same
OPEN = ("/healthz", "/readyz", "/login", "/logout", "/static/")  # probes have no token, and the form needs its style
SEES = frozenset({"reader", "operator"})
FORM = Path(__file__).with_name("static") / "login.html"
INVALID = "This token is not valid, or has neither the role reader nor operator."
REVOKED = "Your token is no longer valid. It may have been revoked."
NOT_IN_ADDRESS = "An address may have only a token with no other role than reader. Enter this token here."


def protected(tokens: Tokens) -> Middleware:
    """Return a middleware that requires a token with a role that may see jobs."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path.startswith(OPEN):
            return await handler(request)
        scheme, _, secret = request.headers.get("Authorization", "").partition(" ")
        given = secret if scheme.lower() == "bearer" else request.cookies.get(_cookie(request), "")
        grant = await _find(tokens, given)
        if grant is None:
            if request.path == "/":
                raise web.HTTPSeeOther("/login")
            raise web.HTTPUnauthorized(text="a token with the role reader or operator is required\n")
        if not _covers(request, grant):
            raise web.HTTPForbidden(text=f"Token {grant.token.name} is not for this job.\n")
        request[JOBS] = grant.token.jobs
        request[IS_OPERATOR] = "operator" in grant.roles
        request[HAS_COOKIE] = scheme.lower() != "bearer"
        return await handler(request)

    return check


def _cookie(request: web.Request) -> str:
    """Return the name of the cookie. Browsers share cookies among the ports of a host, so it has the port that the
    browser uses, which a tunnel may have changed."""
    port = re.search(r":(\d+)$", request.host, re.ASCII)
    return f"rendezvousd-{port[1]}" if port else "rendezvousd"


async def _find(tokens: Tokens, given: str) -> Grant | None:
    """Return what the holder of a token may do, if it may see jobs."""
    if given and tokens.find(given) is None:
        await tokens.update()
    grant = tokens.find(given) if given else None
    return grant if grant is not None and grant.roles & SEES else None


def _covers(request: web.Request, grant: Grant) -> bool:
    """Return whether the token is for the job that is asked for. Lists and metrics are filtered."""
    run_id = request.query.get("id", "")
    return not request.path.startswith("/api/") or not run_id or grant.covers(run_id)


def routes(tokens: Tokens) -> list[web.RouteDef]:
    """Return the routes of the login form. A browser keeps the part after # through the form and each redirect."""
    html = FORM.read_text()

    def refuse(why: str) -> web.StreamResponse:
        return web.Response(text=html.replace(" hidden></p>", f">{why}</p>"), content_type="text/html", status=401)

    async def form(request: web.Request) -> web.StreamResponse:
        """An address may have the token of a reader. Others stay out of the history of a browser."""
        if given := request.query.get("token", ""):
            grant = await _find(tokens, given)
            if grant is not None and grant.roles == {"reader"}:
                return admit(request, given)
            return refuse(INVALID if grant is None else NOT_IN_ADDRESS)
        cookie = request.cookies.get(_cookie(request), "")
        return refuse(REVOKED) if cookie and await _find(tokens, cookie) is None else web.FileResponse(FORM)

    async def log_in(request: web.Request) -> web.StreamResponse:
        given = str((await request.post()).get("token", "")).strip()
        return refuse(INVALID) if await _find(tokens, given) is None else admit(request, given)

    async def log_out(request: web.Request) -> web.StreamResponse:
        reply = web.HTTPSeeOther("/login")
        reply.del_cookie(_cookie(request))
        return reply

    def admit(request: web.Request, given: str) -> web.StreamResponse:
        reply = web.HTTPSeeOther("/")
        # Lax lets a link from another site in. Such a site can read no reply, and no page changes a job.
        reply.set_cookie(_cookie(request), given, httponly=True, samesite="Lax", secure=request.secure)
        return reply

    return [web.get("/login", form), web.post("/login", log_in), web.post("/logout", log_out)]
