"""Inference in one participant's control process: it connects serving and accounts to the participant's hooks."""

from __future__ import annotations

import asyncio

from actors.inference.accounting.messages import AccountingMessage
from actors.inference.accounts_driver import AccountsDriver
from actors.inference.driver_requests import ExchangeAccounts, GetApiKeys, GetGatewayAccess, GetVocabulary
from actors.inference.gateway_socket import GatewaySocket
from actors.inference.published_version import PublishedVersion
from actors.inference.serving.messages import ServingMessage
from actors.inference.serving_driver import ServingDriver
from actors.interface.serve_config import PublishedCheckpoint
from actors.interface.spec import ParticipantSpec
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.extension import ParticipantExtension, ParticipantParts
from actors.steps.recovery.transfer_messages import TransferKind, transfer_kind
from actors.steps.shared import events
from actors.steps.shared.step_state import StepContext


class Inference(ParticipantExtension):
    """Exists only in a run that answers requests. See the base class for when each method is called."""

    def __init__(self, parts: ParticipantParts) -> None:
        self._parts = parts
        self._context: StepContext | None = None
        """The step protocol's state, once the run has begun."""
        self.accounts = AccountsDriver(parts, self._is_member)
        self.serving = ServingDriver(parts, self.accounts)
        self._gateways = GatewaySocket(self.serving)
        self._published: PublishedVersion | None = None
        self._other_versions: list[PublishedVersion] = []
        self._reported = ("", 0)
        """The cursor up to which this participant has written serving records into the report."""

    def _is_member(self, peer_id: str) -> bool:
        return self._context is not None and self._context.view.member(peer_id) is not None

    def start(self, bootstrap: tuple[str, ...]) -> None:
        """Start the timers of both protocols."""
        self._parts.spawn(self.serving.keep_time())
        self._parts.spawn(self.accounts.keep_time())

    def begin(self, spec: ParticipantSpec, context: StepContext, checkpoints: RunCheckpoints) -> None:
        """Prepare to load the finished versions that the settings name. Only a sealed store has any."""
        self._context = context
        if (sealed := checkpoints.sealed) is None:
            return

        def version(checkpoint: PublishedCheckpoint) -> PublishedVersion:
            return PublishedVersion(self._parts, checkpoint, sealed, lambda: self.settled(context))

        if (published := PublishedCheckpoint.parse(spec.serve.published)) is not None:
            self._published = version(published)
        self._other_versions = [version(other) for other in spec.serve.other_versions(spec.checkpoint.resumed)]

    def handle(self, event: events.Received | events.PeerUp | events.PeerLost) -> None:
        """Pass a message to the protocol that it belongs to, and a change of a link to both."""
        if not isinstance(event, events.Received):
            self.serving.handle(event)
            self.accounts.handle(event)
        elif isinstance(event.message, ServingMessage):
            self.serving.handle(event)
        elif isinstance(event.message, AccountingMessage) or transfer_kind(event.message) is TransferKind.TOKENIZER:
            self.accounts.handle(event)

    def settled(self, context: StepContext) -> None:
        """Let serving know which weights the shards have now."""
        if self._published is not None:
            self._published.follow(context)
        if context.held.commit >= 0 or not context.held.built:  # somebody may be waiting for the usual weights
            for other in self._other_versions:
                other.follow(context)
        self.serving.follow(context, self._published, self._other_versions)

    async def answer(self, request: object) -> object | None:
        """Answer one of `driver_requests.py`."""
        match request:
            case GetGatewayAccess(node):
                return await self._gateways.access_from(node)
            case ExchangeAccounts(cursor, keys, vocabulary):
                return self.accounts.exchange(cursor, keys, vocabulary)
            case GetApiKeys(known):
                return self.accounts.api_keys(known)
            case GetVocabulary():
                return self.accounts.vocabulary()
        return None

    async def write_report(self) -> None:
        """Write the serving records that have come since the last time."""
        news = self.accounts.exchange(self._reported)
        if news.tallies and (sink := self._parts.spec.sink) is not None:
            await asyncio.to_thread(sink.add_tallies, news.tallies)
        self._reported = news.cursor

    def close(self) -> None:
        """Accept no more gateways."""
        self._gateways.close()
