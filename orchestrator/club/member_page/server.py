"""The routes of a member's page. Everything runs in one event loop, and whatever reads the disk in its threads."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import json
import logging
import os
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal

import aiohttp
from aiohttp import web
from pydantic import BaseModel, ValidationError

from actors.inference.serving.requests import Reason
from actors.interface.status import MeshStatus
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import RESTART_S
from orchestrator.club.folder.stored_state import RESTORED
from orchestrator.club.formats.versions import DraftedRun
from orchestrator.club.member_page.access import VISITOR, Visitor, admit, check_runs_commands
from orchestrator.club.member_page.activity import is_changing_runs, is_trained, who_has_to_be_on
from orchestrator.club.member_page.answering import ClubModel, GatewayAccess
from orchestrator.club.member_page.chat_routes import ChatRoutes
from orchestrator.club.member_page.club_view import club_view, sample_questions
from orchestrator.club.member_page.command_routes import CommandRoutes
from orchestrator.club.member_page.corrections import Corrections
from orchestrator.club.people.consents import open_questions
from orchestrator.club.versions.contributions import Contributions
from orchestrator.club.versions.file_check import show_contribution
from orchestrator.club.versions.learned_share import LearnedShares
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.own_account import is_own_transport
from orchestrator.environment.output.page_serving import serving
from orchestrator.inference.answering.page_proxy import GATEWAY_TIMEOUT, PageProxy, forward
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.inference.gateway.server import MAX_BODY, preflight, refusal
from orchestrator.run.local.join_lock import running_join
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.trustees.members import FURTHER_MACHINE

log = logging.getLogger("tessera.page")
SCRIPTS = (
    "page.js",
    "commands.js",
    "chat.js",
    "exchange.js",
    "history.js",
    "drafts.js",
    "models.js",
    "keys.js",
    "dom.js",
)
PAGE_HEADER = "X-Tessera-Page"
"""A tab sends back the id of the page that it has opened, since another club may get the port between two runs."""
OTHER_CLUB = "Another club has this address now. Your terminal shows the new address of your page."
STATIC = {"/": "index.html", **{f"/{name}": name for name in ("page.css", *SCRIPTS)}}
TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript"}
HEADERS = {
    "Content-Security-Policy": (  # formulas and tables are aligned by attributes, which the sanitiser has checked
        "default-src 'self'; style-src-attr 'unsafe-inline'; img-src data:; frame-ancestors 'none'; form-action 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

# The time for which the view of the club is reused, and the credit, which takes checking all signatures.
VIEW_S = 2.0
CREDIT_S = 300.0

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True)
class RunNow:
    """What this machine's run offers at the moment."""

    status: MeshStatus | None = None
    gateway: PageProxy | None = None
    details: str = ""
    """The address of the page with its plots."""
    drafted: DraftedRun | None = None
    """What this machine has heard of the run, before it has one."""

    @staticmethod
    def of(telemetry: Telemetry | None) -> RunNow:
        """Return what the telemetry of a run knows."""
        if telemetry is None:
            return RunNow()
        gateway = telemetry.panel if isinstance(telemetry.panel, PageProxy) else None
        return RunNow(telemetry.newest_status, gateway, telemetry.page_url)


class _Decision(BaseModel):
    code: str
    action: Literal["show", "accept", "decline", "withdraw"] = "show"


class PageServer:
    """Serves the page of the member with this folder.

    Args:
        folder: hers.
        keys: her API keys.
        run_now: is called for each request.
        own_key: the member's key if the page is behind a proxy, where everybody needs one.
        commands: the routes that run commands, if they are to be others than those of a guest.
    """

    def __init__(
        self,
        folder: Path,
        keys: KeyFile,
        run_now: Callable[[], RunNow],
        *,
        own_key: str = "",
        commands: CommandRoutes | None = None,
    ) -> None:
        self._folder = folder
        self._page_id = hashlib.sha256(os.fsencode(folder.resolve())).hexdigest()[:16]
        self._keys = keys
        self._run_now = run_now
        self._own_key = own_key
        self._commands = commands or CommandRoutes(folder)
        self._view: tuple[float, dict[str, Any]] | None = None
        self._credit: tuple[float, asyncio.Task[dict[str, Any]]] | None = None
        self._credit_run: object = None
        """The run that this machine knew when the credit was counted."""
        self._settled_at = time.monotonic()
        """When the page has opened, or has last seen a club that does not change its run."""
        self._learned_shares = LearnedShares()
        self._changing = asyncio.Lock()
        self._stack = contextlib.AsyncExitStack()

    async def start(self, listener: socket.socket) -> None:
        """Answer the connections to a bound socket."""

        @web.middleware
        async def guarded(request: web.Request, handler: Handler) -> web.StreamResponse:
            return await self._guarded(request, handler)

        await asyncio.to_thread(Corrections(self._folder).tidy_or_warn)
        self._session = await self._stack.enter_async_context(aiohttp.ClientSession(timeout=GATEWAY_TIMEOUT))
        app = web.Application(client_max_size=MAX_BODY, middlewares=[guarded])
        app.add_routes(web.get(path, partial(_static, name)) for path, name in STATIC.items())
        app.router.add_route("*", "/v1/{rest:.*}", self._forward)
        app.router.add_get("/api/club", self._club)
        app.router.add_get("/api/credit", self._own_credit)
        app.router.add_get(r"/api/versions/{number:\d{1,9}}/questions", self._sample_questions)
        chat = ChatRoutes(self._folder, self._keys, self._model_for, self._change)
        chat.add_to(app.router)
        self._commands.add_to(app.router)
        app.router.add_post("/api/contribute", self._contribute)
        app.router.add_post("/api/files", self._decide)
        app.router.add_post("/api/approve", partial(self._answer_question, agrees=True))
        app.router.add_post("/api/refuse", partial(self._answer_question, agrees=False))
        app.on_response_prepare.extend([_add_headers, self._name_page])
        await self._stack.enter_async_context(serving(app, listener))
        self._stack.push_async_callback(chat.close)
        self._stack.push_async_callback(self._commands.close)

    async def close(self) -> None:
        """Stop listening."""
        if self._credit is not None:
            self._credit[1].cancel()
            await asyncio.wait([self._credit[1]])
        await self._stack.aclose()

    async def _name_page(self, request: web.Request, response: web.StreamResponse) -> None:
        if VISITOR in request:
            response.headers[PAGE_HEADER] = self._page_id

    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method == "OPTIONS" and request.path.startswith("/v1/"):
            return preflight(request)
        try:
            if request.path not in STATIC:  # those files have nothing of the club
                request[VISITOR] = admit(
                    request.headers,
                    request.remote or "",
                    self._keys,
                    is_own_account=is_own_transport(request.transport),
                    own_key=self._own_key,
                )
            if request.headers.get(PAGE_HEADER, self._page_id) != self._page_id:
                raise ApiError(OTHER_CLUB, status=HTTPStatus.CONFLICT)
            return await handler(request)
        except ApiError as error:
            return refusal(error)
        except ValidationError:
            return refusal(ApiError("This is not what the page sends or stores."))
        except FileNotFoundError:
            return refusal(ApiError("That is not here any more.", status=HTTPStatus.NOT_FOUND))
        except (ValueError, OSError) as error:
            return refusal(ApiError(str(error)))

    # The model

    async def _sample_questions(self, request: web.Request) -> web.Response:
        number = int(request.match_info["number"])
        return web.json_response(await asyncio.to_thread(lambda: sample_questions(self._membership(), number)))

    def _model_for(self, visitor: Visitor) -> ClubModel:
        return ClubModel(partial(self._gateway, visitor), self._awaited, self._answering)

    def _answering(self) -> str:
        club = self._membership()
        return f":v{club.notice.answering}" if club is not None and club.notice.answering else ""

    def _awaited(self) -> str:
        now = self._run_now()
        if now.gateway is None and self._trains_first_version():
            return "The model answers once its training has ended."
        club = self._membership()
        if club is not None and now.status is not None and self._is_brief(club, now.status):
            return "The club seems to be starting again."
        return who_has_to_be_on(now.status)

    def _is_brief(self, club: ClubFolder, status: MeshStatus | None) -> bool:
        """Whether the club seems to change its run, and has not taken unusually long for that."""
        if not is_changing_runs(status, club.notice.host):
            self._settled_at = time.monotonic()
            return False
        return time.monotonic() - self._settled_at < RESTART_S

    def _gateway(self, visitor: Visitor) -> GatewayAccess:
        if (proxy := self._run_now().gateway) is None:
            raise ApiError.because(Reason.UNAVAILABLE, self._why_no_answers())
        return GatewayAccess(self._session, proxy.url, visitor.key or proxy.key)

    def _trains_first_version(self) -> bool:
        if (club := self._membership()) is None:
            return False
        is_silent = club.notice.in_training is not None and not club.notice.settings.get("serve.published")
        return is_silent and not is_trained(club, self._run_now().status)

    def _why_no_answers(self) -> str:
        if self._trains_first_version():
            return (
                "The model answers once its training has ended. With serve.while_training=true, the host's next "
                "training would answer meanwhile, for two more copies of each stage's weights."
            )
        waiting = self._waiting()
        return f"This machine waits: {waiting}." if waiting else "The club is starting on this machine. Try again soon."

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        gateway = self._gateway(request[VISITOR])
        headers = {name: value for name, value in request.headers.items() if name.lower().startswith("x-tessera-")}
        response = web.StreamResponse()
        if request[VISITOR].key:
            response.headers["Access-Control-Allow-Origin"] = "*"
        try:
            await forward(request, response, self._session, gateway.url, headers | gateway.headers)
        except aiohttp.ClientError, TimeoutError:
            raise ApiError.because(Reason.UNAVAILABLE, "The club is starting again. Try again soon.") from None
        return response

    # The club

    def _membership(self) -> ClubFolder | None:
        return ClubFolder.at(self._folder)

    def _begun(self) -> ClubFolder:
        if (club := self._membership()) is None:
            raise ValueError("The club has not begun yet.")
        return club

    def _waiting(self) -> str:
        command = running_join(self._folder)
        return "" if command is None else command.why_waiting

    async def _change(self, work: Callable[[], object]) -> None:
        async with self._changing:
            await asyncio.shield(asyncio.to_thread(work))
            self._view = None

    async def _club(self, request: web.Request) -> web.Response:
        async with self._changing:
            if self._view is None or time.monotonic() > self._view[0]:
                view = await asyncio.to_thread(self._read_view)
                self._view = time.monotonic() + VIEW_S, view
            view = self._view[1]
        if (visitor := request[VISITOR]).runs_commands:
            commands = await asyncio.to_thread(self._commands.view, view.get("is_host"))
            return web.json_response(view | {"commands": commands, "is_at_machine": True})
        own = [one for one in view.get("feedback", ()) if one["owner"] and visitor.owner.startswith(one["owner"])]
        return web.json_response(view | {"feedback": own, "details": "", "is_at_machine": False})

    def _read_view(self) -> dict[str, Any]:
        now = self._run_now()
        view = {"club": self._folder.parent.name, "me": self._folder.name, "details": now.details}
        if (club := self._membership()) is None:
            return view | {"doing": "This machine is joining.", "waiting": self._waiting()}
        questions = [
            {"code": one.code, "lines": one.lines, "can_refuse": bool(one.refuse)} for one in open_questions(club)
        ]
        own = {"questions": questions, "feedback": Corrections(self._folder).items(self._keys)}
        is_brief = self._is_brief(club, now.status)
        view |= club_view(
            club, now.status, self._waiting(), next_run=now.drafted, is_brief=is_brief, shares=self._learned_shares
        )
        return view | own

    async def _own_credit(self, request: web.Request) -> web.Response:
        club = await asyncio.to_thread(self._membership)
        run = club and (club.notice.run, (self._folder / RESTORED).exists())  # it changes when this machine catches up
        if self._credit is None or (
            self._credit[1].done() and (time.monotonic() > self._credit[0] or run != self._credit_run)
        ):
            self._credit_run = run
            self._credit = time.monotonic() + CREDIT_S, asyncio.create_task(_credit_of(self._folder))
        return web.json_response(await asyncio.shield(self._credit[1]))

    async def _contribute(self, request: web.Request) -> web.Response:
        check_runs_commands(request)
        await self._change(lambda: Corrections(self._folder).contribute(self._begun()))
        return web.json_response({})

    async def _decide(self, request: web.Request) -> web.Response:
        check_runs_commands(request)
        asked = _Decision.model_validate_json(await request.read())
        shown = io.StringIO()

        def decide() -> None:
            club = self._begun()
            known = Contributions(club)
            one = known.named(asked.code)
            if asked.action in ("show", "accept"):
                show_contribution(club, known, one, 3, PlainConsole(file=shown))
            if asked.action == "withdraw":
                Corrections(self._folder).withdraw(known, one)
            elif asked.action != "show":
                known.decide(one, is_accepted=asked.action == "accept")

        await self._change(decide)
        return web.json_response({"text": shown.getvalue()})

    async def _answer_question(self, request: web.Request, *, agrees: bool) -> web.Response:
        check_runs_commands(request)
        code = _Decision.model_validate_json(await request.read()).code

        def answer() -> None:
            found = [one for one in open_questions(self._begun()) if one.code == code]
            if len(found) != 1:
                raise ValueError(
                    "This request is not open any more, or not unique. `tessera trustee approve` shows all."
                )
            if (give := found[0].agree if agrees else found[0].refuse) is None:
                raise ValueError("This cannot be refused. Leave it unanswered.")
            give()

        await self._change(answer)
        return web.json_response({})


async def _static(name: str, request: web.Request) -> web.Response:
    text = (files(__package__) / "static" / name).read_text(encoding="utf-8")
    return web.Response(text=text, content_type=TYPES[name.rpartition(".")[2]])


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)


async def _credit_of(folder: Path) -> dict[str, Any]:
    """Return a member's row of `tessera shares`. Its own process keeps the checking away from the driver."""
    command = [sys.executable, "-m", "orchestrator", "shares", f"{folder.parent.name}/{folder.name}", "--json"]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        async with asyncio.timeout(CREDIT_S):
            rows = json.loads((await process.communicate())[0])["contributors"]
    except TimeoutError, ValueError:  # no work is proven yet
        return {}
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return next((one for one in rows if one["name"] in (folder.name, FURTHER_MACHINE.sub("", folder.name))), {})
