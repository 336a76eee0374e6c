"""The gateway of a driver: a thread with its own event loop, from before Ray starts until the participants end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import shlex
import socket
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from actors.inference.serving.draft_models import draft_source
from actors.inference.serving.requests import Reason, RefusedError, ServedModel
from actors.interface.serve_config import AUTO, NO_API
from actors.interface.spec import ParticipantSections
from actors.participant.storage.state_dir import owner_folder_at
from actors.transport.connections.address import is_loopback, is_wildcard, join_address, split_optional_port
from actors.transport.security.identity import Owner
from actors.transport.wire.errors import IdentityError
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.base_model import GENERATION_CONFIG, base_file, base_name, end_ids
from orchestrator.artifacts.saved.loaded_tokenizer import is_chat_model, load_tokenizer
from orchestrator.artifacts.saved.saved_tokenizer import borrows_template, resumes_a_chat_model
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.tokenised import chosen_tokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.environment.output.files import write_atomic
from orchestrator.inference.answering.exchange import Exchange
from orchestrator.inference.answering.page_proxy import PageProxy
from orchestrator.inference.answering.participant_calls import Actors, fetch_vocabulary
from orchestrator.inference.answering.run_keys import MemberKeys, MeshKeys, OwnKeys
from orchestrator.inference.gateway.choices import choices_of
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.guard import Guard
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.inference.gateway.server import Gateway, Offer
from orchestrator.inference.gateway.vocabulary import Vocabulary, sampling_defaults
from orchestrator.inference.serving.client import MeshModel
from orchestrator.telemetry.records.genesis import Genesis, RunIdentity
from orchestrator.trustees.members import FURTHER_MACHINE

log = logging.getLogger("tessera.gateway")
NOTE = "gateway.json"
"""A file in the report's folder while the gateway listens. It has the gateway's URL and the model's name, for
programs."""
LOOPBACK = "127.0.0.1"
PORT = 8000
READY_S = 1.0
STARTING_S = 120.0
"""For this time after its start, the gateway of a club lets requests wait for the stages."""
HOST_S = 10.0
"""The time for which a club's member asks the host for the tokenizer."""

# Time for the last records, and for all of closing.
LAST_S = 0.7
CLOSE_S = 3.0


class RunGateway:
    """Serves the API and keeps the run's serving records. Its methods are called by the driver's thread.

    Args:
        config: of the run, with the checkpoint that it begins with.
        folder: of its report.
        actors: of this site.
        say: prints a line.

    Raises ConfigError if it cannot listen.
    """

    def __init__(self, config: RunConfig, folder: Path, actors: Actors, say: Callable[[str], None]) -> None:
        self._config = config
        self._folder = folder
        self._all_actors = actors
        self._say = say
        self._owner_folder = owner_folder_at(config.site, config.run_id)
        owns = config.site.starts_all or (self._owner_folder / "owner.key").exists()
        file = KeyFile(config.serve.keys_file)
        self._keys: OwnKeys | MeshKeys = MeshKeys(self._actors)
        if owns and not config.mesh.has_ticket:  # a club's former host is a guest
            self._keys = OwnKeys(file)
        elif config.mesh.hosted:
            self._keys = MemberKeys(self._actors, file, FURTHER_MACHINE.sub("", config.site.folder.name))
        self.awaited: Callable[[], str] = str
        """Returns for whom the run waits."""
        self._is_launched = self._is_closed = False
        self._vocabulary: Vocabulary | None = None
        self._problem = "The gateway does not have the model's tokenizer yet. Try again in a moment."
        self._packed = b""
        self._is_ready = asyncio.Event()
        self._exchange: Exchange | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._gateway: Gateway | None = None
        self.proxy: PageProxy | None = None
        """The proxy for the live page; None without an API."""
        listener = None if config.serve.listen == NO_API else _bound(config.serve.listen)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="gateway", daemon=True)
        self._thread.start()
        self._wait(self._open(listener))

    def _wait(self, work: Coroutine[Any, Any, None], timeout_s: float | None = None) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout_s)

    def _actors(self) -> Sequence[Any]:
        """None before they take part, and none after Ray may have been shut down."""
        return self._all_actors() if self._is_launched else ()

    def _spawn(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        def report(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                log.error("The gateway's task for the %s has failed", name, exc_info=task.exception())

        if name in self._tasks:
            self._tasks[name].cancel()
        self._tasks[name] = asyncio.create_task(work)
        self._tasks[name].add_done_callback(report)

    async def _open(self, listener: socket.socket | None) -> None:
        if listener is not None or self._config.site.manages:
            self._spawn("tokenizer", self._find_vocabulary())
        if listener is None:
            return
        serve = self._config.serve
        (host, port) = listener.getsockname()[:2]
        guard = Guard(self._keys, needs_key=serve.require_keys or not is_loopback(host))
        names = (model_name(self._config), self._config.run_id)
        model = MeshModel(self._actors)
        # A club starts again for each version, which its members' chat programs should not notice.
        waits = partial(self._until_ready, self._loop.time() + STARTING_S) if self._config.site.returns else None
        choices = choices_of(ParticipantSections(**ParticipantSections.taken_from(self._config)), names[0])
        offer = Offer(names, model, self._ready_vocabulary, serve.max_requests, waits, choices, lambda: self.awaited())
        self._gateway = Gateway(offer, guard)
        await self._gateway.start(listener)
        self._spawn("first answer", self._say_when_ready(model))
        near = ("::1" if ":" in host else LOOPBACK) if is_wildcard(host) else host
        self.proxy = PageProxy(near, port, "" if serve.require_keys else guard.own_key)
        url = f"http://{join_address(near, port)}/v1"
        with contextlib.suppress(OSError):  # the line below has the same
            write_atomic(self._folder / NOTE, json.dumps({"url": url, "model": names[0]}) + "\n")
        where = f" and port {port} of all addresses" if is_wildcard(host) else ""
        on_page = ". The address of your page with /v1 leads there, too, and never changes." * self._config.mesh.hosted
        self._say(f"API: {url}{where} (model {names[0]}{'; it needs a key' * guard.needs_key}){on_page}")
        if guard.needs_key and isinstance(self._keys, OwnKeys) and not self._keys.valid():
            option = f" --file {shlex.quote(str(self._keys.file.path))}" if serve.keys_file else ""
            self._say(f"There is no API key yet. Make one with `tessera keys new laptop{option}`.")

    async def _say_when_ready(self, model: ServedModel) -> None:
        while True:
            await asyncio.sleep(READY_S)
            with contextlib.suppress(RefusedError):
                if self._is_launched and self._vocabulary is not None and not (await model.state()).problem:
                    self._say("The API is ready for requests.")
                    self._is_ready.set()
                    return

    async def _until_ready(self, deadline: float) -> None:
        with contextlib.suppress(TimeoutError):  # the request then hears what is missing
            async with asyncio.timeout_at(deadline):
                await self._is_ready.wait()

    def _ready_vocabulary(self) -> Vocabulary:
        if self._vocabulary is None:
            raise ApiError.because(Reason.UNAVAILABLE, self._problem)
        return self._vocabulary

    async def _find_vocabulary(self) -> None:
        """A guest takes that of the founders, so that all gateways write the same prompts."""
        config = self._config
        if config.site.manages:
            try:
                self._vocabulary = await asyncio.to_thread(own_vocabulary, config)
                self._packed = await asyncio.to_thread(self._vocabulary.pack)
                if self._exchange is not None:
                    self._exchange.vocabulary = self._packed
                drafter = draft_source(config.serve, config.model)
                if drafter and drafter != config.serve.draft_model:
                    self._say(f"Stage 0 fetches {drafter} for drafts. serve.draft_model= turns that off.")
                if drafter and (problem := await asyncio.to_thread(_draft_model_problem, drafter, self._vocabulary)):
                    self._say(problem)
                return
            except ValueError as error:
                self._problem = f"The gateway has no tokenizer: {error}"
                if config.site.starts_all:
                    self._say(self._problem)
                    return
        try:
            packed = await self._fetched_or_stored()
            self._vocabulary = await asyncio.to_thread(Vocabulary.unpack, packed, config.data.tokenizer_hash)
        except ValueError as error:
            self._problem = f"The gateway has no tokenizer: {error}"
            self._say(self._problem)

    async def _fetched_or_stored(self) -> bytes:
        """While a club's host is off, its members use the files that she has left beside the checkpoints."""
        config = self._config
        while config.mesh.hosted and config.checkpoint.resumed is not None:
            was_launched = self._is_launched
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HOST_S):
                    return await fetch_vocabulary(self._actors)
            with contextlib.suppress(ValueError):  # a newcomer does not have them yet
                if was_launched:
                    self._packed = await asyncio.to_thread(lambda: own_vocabulary(config).pack())
                    if self._exchange is not None:
                        self._exchange.vocabulary = self._packed
                    return self._packed
        return await fetch_vocabulary(self._actors)

    def begin(self, genesis: Genesis | None) -> None:
        """The participants are launched, or launched again."""
        self._is_launched = True
        if genesis is not None:
            self._wait(self._begin(genesis))

    async def _begin(self, genesis: Genesis) -> None:
        owner = None
        if isinstance(self._keys, OwnKeys):
            try:
                owner = Owner.load(self._owner_folder), self._keys.file
            except IdentityError as error:
                self._say(f"Other gateways get no API keys: {error}.")
        else:
            self._spawn("API keys", self._keys.follow())
        self._exchange = Exchange(RunIdentity.of(genesis), self._folder, self._actors, owner)
        self._exchange.vocabulary = self._packed
        self._spawn("serving records", self._exchange.run())

    def close(self) -> None:
        """End the answers under way, write the last records, and stop listening."""
        if self._is_closed:
            return
        self._is_closed = True
        try:
            self._wait(self._close(), CLOSE_S)
        except TimeoutError:
            log.warning("The gateway has not closed in time: its last serving records may be missing.")
        finally:
            self._is_launched = False
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(LAST_S)
            if not self._thread.is_alive():
                self._loop.close()
            with contextlib.suppress(OSError):
                (self._folder / NOTE).unlink()

    async def _close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        if self._gateway is not None:
            await self._gateway.close()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        if self._exchange is not None:
            await self._exchange.once(LAST_S)


def model_name(config: RunConfig) -> str:
    """Return the name that clients ask for."""
    is_unchanged = config.serve.only and config.model.pretrained and config.checkpoint.resumed is None
    return config.serve.model_name or (base_name(config.model) if is_unchanged else config.run_id)


def listen_address(listen: str) -> tuple[str, int | None]:
    """Return the host of `serve.listen`, and its port if it has one. Raises ConfigError."""
    try:
        if listen.isdecimal():
            raise ValueError(f"write {LOOPBACK}:{listen} for this machine, or 0.0.0.0:{listen} for all")
        return split_optional_port(LOOPBACK if listen == AUTO else listen)
    except ValueError as error:
        raise ConfigError(f"The API cannot listen at serve.listen={listen}: {error}.") from None


def _bound(listen: str) -> socket.socket:
    """Return a socket that listens. Without a port it takes the usual one, or else a free one. Raises ConfigError."""
    host, port = listen_address(listen)
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        if port is None:
            with contextlib.suppress(OSError):
                return socket.create_server((host, PORT), family=family)
        return socket.create_server((host, port or 0), family=family)
    except (OSError, ValueError) as error:
        why = (error.strerror or str(error)).partition(" (while")[0] if isinstance(error, OSError) else error
        raise ConfigError(f"The API cannot listen at serve.listen={listen}: {why}.") from None


# Finds a run's tokenizer and chat template on this machine.


def own_vocabulary(config: RunConfig) -> Vocabulary:
    """Return the vocabulary by the corpus, the resumed checkpoint or the model. Raises ValueError."""
    data = config.data
    model = config.model
    if not (config.serve.only or data.is_live) and data.source != NO_CORPUS:
        tokens = OpenTokens(data, config.train)()
        tokenizer = ChatTokenizer(tokens.tokenizer)
        is_chat = (
            tokens.description.conversations is not None
            or resumes_a_chat_model(config, tokens.tokenizer)
            or (tokenizer.has_own_template and model.is_pretrained and not borrows_template(config, tokens.tokenizer))
        )
    elif config.checkpoint.resumed is not None:
        store = Store.open(config.checkpoint.resume)
        tokenizer = load_tokenizer(store, data)
        is_chat = is_chat_model(store, model, data, tokenizer)
    else:
        tokenizer = ChatTokenizer(ByteTokenizer() if data.tokenizer == "bytes" else chosen_tokenizer(data).parse())
        is_chat = tokenizer.has_own_template and model.is_pretrained
    if data.tokenizer_hash not in ("", tokenizer.tokenizer.fingerprint):
        raise DataError(f"data.tokenizer={data.tokenizer} is not the tokenizer of the run.")
    tokenizer = tokenizer.of_model(model, is_chat=is_chat)
    base = model if model.pretrained and data.tokenizer == model.pretrained else None
    defaults = sampling_defaults(base_file(base, GENERATION_CONFIG) | {"max_tokens": config.serve.chat_tokens})
    return Vocabulary(tokenizer, end_ids(base, tokenizer.stop_ids), is_chat, defaults)


def _draft_model_problem(source: str, vocabulary: Vocabulary) -> str:
    """Return a line for the user if `serve.draft_model` cannot be found or has another tokenizer, else nothing."""
    probe = "Do both tokenizers cut these 12 words alike?\n    Grüße, 世界!".encode()
    try:
        is_same = (
            read_tokenizer(source).parse().encode(probe).tolist()
            == vocabulary.tokenizer.tokenizer.encode(probe).tolist()
        )
    except ValueError as error:
        return f"No drafts come from a model: {str(error).replace('data.tokenizer', 'serve.draft_model')}"
    return "" if is_same else f"serve.draft_model={source} has another tokenizer, so its drafts will be useless."
