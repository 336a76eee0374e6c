"""The HTTP server of the OpenAI API. Everything runs in one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus

from aiohttp import web

from actors.inference.serving.requests import Reason, RefusedError, ServedModel, ServingState
from orchestrator.inference.gateway.answers import Piece, pieces_of, requests_of
from orchestrator.inference.gateway.bodies import Body, ChatBody, CompletionBody, read_body
from orchestrator.inference.gateway.choices import Choice
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.guard import Caller, Guard
from orchestrator.inference.gateway.long_chats import LEFT_OUT_HEADER, SHORTEN_HEADER, shortened
from orchestrator.inference.gateway.replies import Json, Reply, as_json
from orchestrator.inference.gateway.responses import ResponsesBody, ResponsesReply
from orchestrator.inference.gateway.vocabulary import Vocabulary

log = logging.getLogger("tessera.gateway")
_parser_log = logging.Logger("tessera.gateway.http", logging.CRITICAL)
"""The logger that takes what aiohttp says of malformed requests. It quotes their headers, which may have a key."""
MAX_BODY = 4 << 20
SMALL_BODY = 4096
"""Larger ones are read and encoded in a thread, so that the streams of others go on."""
CLIENT_S = 30.0
"""Time that a client has to send its body, and to read on when the buffers for it are full."""
CLOSE_S = 0.5
"""Time that answers under way have to say that the gateway closes."""
STATE_S = 10.0
GRANT_HEADER = "X-Tessera-Grant"
CALLER = web.RequestKey("caller", Caller)
LEFT_OUT = web.RequestKey("left_out", int)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True)
class Offer:
    """What a gateway serves."""

    names: tuple[str, ...]
    """The names of the model: the one that is listed, and others that are accepted."""
    model: ServedModel
    vocabulary: Callable[[], Vocabulary]
    """Returns the vocabulary. Raises ApiError while it is not there."""
    max_requests: int = 64
    """Answers under way; further requests are refused."""
    until_started: Callable[[], Awaitable[None]] | None = None
    """Lets a request wait, for a limited time, while the run starts."""
    choices: Mapping[str, Choice] = field(default_factory=dict)
    """Further models, by their names."""
    awaited: Callable[[], str] = str
    """Returns for whom the run waits, for the error about a missing stage."""


class Gateway:
    """The HTTP server of the OpenAI API for one model: turns requests into token ids, and streams the answers back.

    `RunGateway` makes one, calls `start` with a bound socket, and `close` at the end, all in one event loop. It holds
    no weights, and gets its tokens from `offer.model`. The guard admits each request before its body is read.

    Every error becomes a response in the API's form, or the last event of a stream that has begun; an unexpected one is
    logged, too. Answers beyond `offer.max_requests` are refused, and a client that neither sends nor reads for
    `CLIENT_S` is dropped.
    """

    def __init__(self, offer: Offer, guard: Guard) -> None:
        self._offer = offer
        self._guard = guard
        self._created = int(time.time())
        self._state_until = 0.0
        self._state: ServingState | None = None
        self.under_way = 0
        """Answers that are asked for and not complete."""

        @web.middleware
        async def guarded(request: web.Request, handler: Handler) -> web.StreamResponse:
            return await self._guarded(request, handler)

        app = web.Application(client_max_size=MAX_BODY, middlewares=[guarded])
        app.router.add_get("/health", self._health)
        app.router.add_get("/v1/models", self._models)
        app.router.add_get("/v1/models/{name:.*}", self._one_model)
        app.router.add_post("/v1/completions", partial(self._answer, CompletionBody))
        app.router.add_post("/v1/chat/completions", partial(self._answer, ChatBody))
        app.router.add_post("/v1/responses", partial(self._answer, ResponsesBody))
        app.on_response_prepare.append(self._allow_page)
        app.on_response_prepare.append(_tell_left_out)
        self._runner = web.AppRunner(
            app,
            handler_cancellation=True,
            access_log=None,
            logger=_parser_log,
            shutdown_timeout=CLOSE_S,
            keepalive_timeout=75.0,
        )

    async def start(self, listener: socket.socket) -> None:
        """Answer the connections to a bound socket."""
        await self._runner.setup()
        await web.SockSite(self._runner, listener).start()

    async def close(self) -> None:
        """End the answers under way, and stop listening."""
        await self._offer.model.close()
        await self._runner.cleanup()

    # Every request

    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Let the caller in, and give each refusal the form of the API."""
        if request.method == "OPTIONS":
            return preflight(request)
        try:
            request[CALLER] = await self._guard.admit(request.headers, request.transport)
            response = await handler(request)
        except Exception as error:
            response = refusal(self._explained(error, request))
        try:
            async with asyncio.timeout(CLIENT_S):
                await response.prepare(request)
                await response.write_eof()
        except TimeoutError, ConnectionError:
            _hang_up(request)
        return response

    def _explained(self, error: Exception, request: web.Request) -> ApiError:
        found = _as_api_error(error, request)
        if found.status == HTTPStatus.SERVICE_UNAVAILABLE and (awaited := self._offer.awaited()):
            return ApiError(f"The club is {awaited}. {found}", found.code, found.param, found.status)
        return found

    async def _allow_page(self, request: web.Request, response: web.StreamResponse) -> None:
        """Let a web page that has a key read the answer, and one whose key is wrong read that."""
        has_wrong_key = response.status == HTTPStatus.FORBIDDEN and "Authorization" in request.headers
        may_read = request.get(CALLER, Caller()).key_hash or has_wrong_key or response.status == HTTPStatus.UNAUTHORIZED
        if "Origin" in request.headers and may_read:
            response.headers["Access-Control-Allow-Origin"] = "*"

    # Models

    async def _health(self, _: web.Request) -> web.Response:
        self._offer.vocabulary()
        state = await self._offer.model.state()
        if state.problem:
            raise ApiError.because(Reason.UNAVAILABLE, state.problem)
        return web.json_response({"commit": state.commit, "requests": self.under_way})

    async def _models(self, _: web.Request) -> web.Response:
        usual = await self._description()
        return web.json_response({"object": "list", "data": [usual, *(usual | {"id": x} for x in self._offer.choices)]})

    async def _one_model(self, request: web.Request) -> web.Response:
        self._check_name(name := request.match_info["name"])
        return web.json_response(await self._description() | ({"id": name} if name in self._offer.choices else {}))

    async def _description(self) -> Json:
        model = {"id": self._offer.names[0], "object": "model", "created": self._created, "owned_by": "tessera"}
        with contextlib.suppress(ApiError, RefusedError):  # the name is known before the model is ready
            model["chat"] = self._offer.vocabulary().is_chat
            model["tools"] = self._offer.vocabulary().form.has_tools
            model["max_model_len"] = (await self._recent_state()).max_context
        return model

    def _check_name(self, name: str) -> None:
        if name and name not in (*self._offer.names, *self._offer.choices):
            text = f"The model {name[:100]!r} does not exist here. This gateway serves {self._offer.names[0]!r}."
            raise ApiError(text, "model_not_found", "model", HTTPStatus.NOT_FOUND)

    async def _recent_state(self) -> ServingState:
        """The context depends on the caches of the replicas that are there, so it is asked for again and again."""
        if self._state is None or self._state.problem or time.monotonic() > self._state_until:
            self._state_until = time.monotonic() + STATE_S
            state = await self._offer.model.state()
            if state.max_context <= 0:
                raise RefusedError(Reason.UNAVAILABLE, state.problem)
            self._state = state
        return self._state

    # Answers

    async def _answer(self, kind: type[Body], request: web.Request) -> web.StreamResponse:
        caller = request[CALLER]
        with self._counted(1):
            if (request.content_length or 0) > MAX_BODY:
                raise web.HTTPRequestEntityTooLarge(MAX_BODY, request.content_length or 0)
            async with asyncio.timeout(CLIENT_S):
                content = await request.read()
            is_small = len(content) <= SMALL_BODY
            body = read_body(kind, content) if is_small else await asyncio.to_thread(read_body, kind, content)
            self._check_name(body.model)
            if (grant := request.headers.get(GRANT_HEADER)) and grant.isascii():
                body = body.model_copy(update={"grant": grant})
            if self._offer.until_started is not None:
                await self._offer.until_started()
            vocabulary = self._offer.vocabulary()
            state = await self._recent_state()
            if SHORTEN_HEADER in request.headers and isinstance(body, ChatBody):
                body, request[LEFT_OUT] = await asyncio.to_thread(shortened, body, vocabulary, state.max_context)
            encode = partial(requests_of, body, vocabulary, state.max_context, caller.account, state, caller.key_hash)
            has_schema = body.structured_outputs.model_fields_set or (isinstance(body, ChatBody) and body.tools)
            requests = encode() if is_small and not has_schema else await asyncio.to_thread(encode)
            name = self._offer.names[0]
            if (choice := self._offer.choices.get(body.model)) is not None:
                name = body.model
                requests = [choice.applied(one) for one in requests]
            reply = (ResponsesReply if kind is ResponsesBody else Reply)(name, body, requests)
            if len(requests) > (most := self._offer.max_requests):
                text = f"The request asks for {len(requests)} answers, and this gateway works on {most} at most"
                raise ApiError(f"{text}: ask for fewer at a time.", param="n" if body.n > 1 else "prompt")
            with self._counted(len(requests) - 1):
                async with contextlib.aclosing(pieces_of(self._offer.model, vocabulary, body, requests)) as pieces:
                    if body.stream:
                        return await self._stream(request, caller, reply, pieces)
                    async for piece in pieces:
                        self._guard.check(caller)
                        reply.add(piece)
            return web.json_response(reply.whole(), dumps=as_json)

    @contextlib.contextmanager
    def _counted(self, answers: int) -> Iterator[None]:
        if self.under_way + answers > self._offer.max_requests:
            text = f"This gateway works on {self._offer.max_requests} answers at most. Try again in a moment."
            raise ApiError.because(Reason.TOO_MANY, text)
        self.under_way += answers
        try:
            yield
        finally:
            self.under_way -= answers

    async def _stream(
        self, request: web.Request, caller: Caller, reply: Reply, pieces: AsyncGenerator[Piece]
    ) -> web.StreamResponse:
        """Send server-sent events. The headers wait for the first piece, so that a refusal has its status."""
        piece: Piece | None = await anext(pieces)
        headers = {"Content-Type": "text/event-stream", "Cache-Control": "no-cache", "X-Accel-Buffering": "no"}
        response = web.StreamResponse(headers=headers)

        async def send(chunks: Iterable[Json], ending: str = "") -> None:
            if data := "".join(map(reply.event_text, chunks)) + ending:
                async with asyncio.timeout(CLIENT_S):
                    await response.write(data.encode())

        try:
            await response.prepare(request)
            try:
                while piece is not None:
                    self._guard.check(caller)
                    await send(reply.chunks(piece))
                    piece = await anext(pieces, None)
            except TimeoutError, ConnectionError:
                raise
            except Exception as error:
                await pieces.aclose()
                await send([reply.failure(self._explained(error, request))])
            else:
                await send(reply.last_chunks(), reply.ending)
        except TimeoutError, ConnectionError:
            _hang_up(request)
        return response


async def _tell_left_out(request: web.Request, response: web.StreamResponse) -> None:
    if LEFT_OUT in request:
        response.headers[LEFT_OUT_HEADER] = str(request[LEFT_OUT])


def _as_api_error(error: Exception, request: web.Request) -> ApiError:
    match error:
        case ApiError():
            return error
        case RefusedError():
            return ApiError.of(error)
        case web.HTTPRequestEntityTooLarge():
            return ApiError(f"The body is larger than {MAX_BODY >> 20} MiB.", "request_too_large", status=error.status)
        case web.HTTPException():
            known = "GET /v1/models, and POST /v1/completions, /v1/chat/completions and /v1/responses"
            return ApiError(f"This gateway has only {known}.", "unknown_url", status=error.status)
        case TimeoutError():
            return ApiError(
                f"The body has not come within {CLIENT_S:g} s.", "timeout", status=HTTPStatus.REQUEST_TIMEOUT
            )
        case RecursionError():
            return ApiError("A value in the body is nested too deeply.", "invalid_json")
        case web.RequestPayloadError() | ConnectionError():
            return ApiError("The body is incomplete or damaged.", "invalid_json")
    log.error("The gateway has failed at %s", request.path, exc_info=error)
    return ApiError.because(Reason.FAILED, "The gateway has failed. Its log says why.")


def refusal(error: ApiError) -> web.Response:
    """Return an error in the form of the API."""
    response = web.json_response(error.to_dict(), status=error.status)
    if error.status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
        response.headers["Retry-After"] = "1"
    elif error.status == HTTPStatus.UNAUTHORIZED:
        response.headers["WWW-Authenticate"] = "Bearer"
    return response


def preflight(request: web.Request) -> web.Response:
    """Let a browser send a request if that has a key."""
    asked = request.headers.get("Access-Control-Request-Headers", "")
    if "authorization" not in asked.lower() or not asked.isascii():
        return refusal(ApiError("A web page needs an API key.", "api_key_required", status=HTTPStatus.FORBIDDEN))
    allowed = {"Origin": "*", "Methods": "GET, POST", "Headers": asked}
    headers = {f"Access-Control-Allow-{name}": value for name, value in allowed.items()}
    return web.Response(status=HTTPStatus.NO_CONTENT, headers=headers)


def _hang_up(request: web.Request) -> None:
    """Drop a client with all that waits for it."""
    if request.transport is not None:
        request.transport.abort()
