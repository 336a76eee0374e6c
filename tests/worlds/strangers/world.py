"""The joint world of an open run. Its contributors come with tickets, as a door would give them out."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSourceOpener
from actors.open_run.shard_hooks import is_holder
from actors.steps.averaging.messages import AllReducePhase, GradientSlice, PartSize
from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import RemoveVoters, removal_text
from actors.steps.consensus.messages import Accepted
from actors.steps.open_run.wire.messages import CodecSums, SumsRefused
from actors.steps.shared import effects
from actors.steps.shared.steering_rules import owners_changes
from orchestrator.testing.home import Home
from orchestrator.testing.network import Quality, Site
from orchestrator.testing.stub_crypto import StubCrypto
from sharding.plan.steering import Change
from tests.worlds.runtime.numpy_engine import Array
from tests.worlds.runtime.numpy_model import Reference, reference
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.strangers.learning import LearningEngine, with_sums
from tests.worlds.strangers.tokens import OpenNumberedTokens
from tests.worlds.trace import Trace

ORDER_AGAIN_S = 2.0
OWNER_LOOKS_S = 120.0


def _is_passed_on(effect: effects.Effect) -> bool:
    """Whether a holder sends the sum of a member with a part. Its own sums declare none."""
    match effect:
        case effects.Send(_, GradientSlice(phase=AllReducePhase.GATHER, part=PartSize(count=count))):
            return count > 0
    return False


class OpenWorld(RuntimeWorld):
    """Founders begin the run, `contribute` adds a stranger, and `steer` is `tessera set`.

    Args:
        spec: the run, with reserved stages. Only founders get its store.
        garbage: the samples that make the loss spike.
        learns: whether the stages have sums, as with a codec that learns.
        sites: name of a founder -> the site in its certificate. The founders of a site share a link.
    """

    def __init__(
        self,
        seed: int,
        spec: ParticipantSpec,
        quality: Quality,
        compute_s: float,
        garbage: range = range(0),
        *,
        learns: bool = False,
        sites: Mapping[str, str] | None = None,
    ) -> None:
        self.sites: dict[str, Site] = {}
        """The link of each site that certificates name."""
        self.at_passing: Callable[[Home], None] | None = None
        """Called once, with the next holder that passes a sum on inside its site."""
        self._written_off: set[str] = set()
        self._site_names = sites or {}
        self._groups: dict[str, str] = {}
        self.learns = learns
        self._sums: dict[tuple[int, int, int], Array] = {}
        self._tickets: dict[str, str] = {}
        self._tokens = OpenNumberedTokens(spec, garbage)
        tickets = self._tickets
        groups = self._groups

        class TicketCrypto(StubCrypto):
            def ticket(self, credential: bytes) -> str:
                return tickets.get(credential[:32].hex(), "")

            def group(self, credential: bytes) -> str:
                return groups.get(credential[:32].hex(), "")

        self.crypto = TicketCrypto
        layout = [spec.layout.replicas] * spec.layout.stages
        super().__init__(seed, layout, spec, quality, compute_s, Trace(), reference(spec, self._tokens()))
        self.invariants.steered = self._steered
        self.founders = list(self.homes.values())
        self.contributors: list[Home] = []
        self.holders = [home for home in self.founders if is_holder(home.spec)]
        self.cheats: set[str] = set()
        """The peers that have sent wrong work, and so may be convicted."""
        self.miscounters: set[str] = set()
        """The names of those whose sums are wrong."""
        if learns:
            self._engine = lambda own, seed: LearningEngine(own, seed, partial(self._learned, own.name))

    def _add_home(self, spec: ParticipantSpec) -> Home:
        home = super()._add_home(spec)
        if name := self._site_names.get(spec.name):
            self._groups[home.peer] = name
            if name not in self.sites:
                self.sites[name] = self.network.add_site(name)
            self.network.place(home.peer, self.sites[name])
        return home

    def link_of(self, home: Home) -> Site:
        """Return a machine's connection to the internet. It has no limits until its rates are set."""
        if home.peer not in self.network.sites:
            self.network.place(home.peer, self.network.add_site(home.name))
        return self.network.sites[home.peer]

    def _learned(self, name: str, boundary: int, step: int, sums: Array) -> None:
        participant = self.named(name).participant
        assert participant is not None
        place = (boundary, participant.context.timeline_of(step + 1), step)
        if not np.allclose(self._sums.setdefault(place, sums), sums, rtol=1e-4):
            self.problems.append(f"{name} learns other sums of boundary {boundary} than others, in step {step}")

    def _opener(self) -> TokenSourceOpener:
        return self._tokens

    def _seen(self, home: Home, effect: effects.Effect) -> None:
        if self.learns and home.participant is not None and home.participant.context.setup.codec == self.spec.codec:
            home.participant.context.setup = with_sums(home.participant.context.setup)
        if isinstance(effect, effects.Send) and isinstance(effect.message, CodecSums | SumsRefused):
            self.reached[f"the message {type(effect.message).__name__}"] += 1
        if is_holder(home.spec) and _is_passed_on(effect):
            self.reached["a holder has passed sums on"] += 1
            if (at_passing := self.at_passing) is not None:
                self.at_passing = None
                self.kernel.after(0.0, at_passing, home)
        is_forged = isinstance(effect, effects.Send) and isinstance(effect.message, Accepted)
        if not (is_forged and home.peer in self._tickets):  # the rules for votes bind only honest voters
            super()._seen(home, effect)

    def _steered(self, changes: tuple[Change, ...]) -> Reference:
        return reference(self.spec, self._tokens.steered(self._tokens(), self.spec.steering.after(changes)), changes)

    @property
    def decision(self) -> Decision:
        """The newest decision that any participant knows."""
        return self.invariants.decisions[max(self.invariants.decisions)]

    def contribute(self, name: str, *, wish: int = -1, ticket: str = "") -> Home:
        """Let a machine join through a founder. Without a door's `ticket`, it has an account of its own."""
        changes = self.founders[0].participant
        known = changes.context.proofs.view_changes if changes is not None else ()
        trusted = known[-1].decision.reference if known else ""
        mesh = replace(self.spec.mesh, joins=True, has_ticket=True, stage=wish, trusted_decision=trusted)
        home = self._add(name, -1, 0, mesh=mesh, checkpoint=replace(self.spec.checkpoint, url=""))
        self._tickets[home.peer] = ticket or f"{home.peer[:16]}/{home.peer[16:48]}"
        self.contributors.append(home)
        self.say(home, "arrives")
        self._start(home, self.founder_addresses())
        return home

    def spoil_parts(self, home: Home, factor: float) -> None:
        """Multiply a machine's parts of all averages, for as long as its shards live."""
        if home.shards is not None:
            self.cheats.add(home.peer)
            home.shards.engine.part_factor = factor

    def spoil_sums(self, home: Home) -> None:
        """Let the chunks that a machine adds leave it wrong."""

        def spoilt(effect: effects.Effect) -> effects.Effect:
            match effect:
                case effects.Send(_, GradientSlice(phase=AllReducePhase.GATHER), (values,)):
                    wrong = ~values if values.dtype == np.uint8 else values * np.float32(-3)
                    return replace(effect, payload=(wrong,))
            return effect

        self.miscounters.add(home.name)
        home.changes = spoilt

    def founder_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the founders that run, as a ticket has them."""
        records = [home.runtime.gossip.core.record for home in self.founders if home.runtime is not None]
        return tuple(record.addresses[0].removeprefix("tcp:") for record in records) or ("memory:1",)

    def steer(self, values: Mapping[str, Any]) -> None:
        """Order a change, and repeat the order until it is decided or the run has ended."""
        order = ChangeOrder(owners_changes(self.decision), json.dumps(values))
        self._order(replace(order, signature=self._signed(order.text(self.spec.run_id, self.spec.config_hash))))

    def _signed(self, text: bytes) -> bytes:
        return StubCrypto(self._secrets, "").sign(text)

    def _order(self, order: ChangeOrder) -> None:
        if self.closed or self.decision.finished or owners_changes(self.decision) > order.number:
            return
        home = self.kernel.rng.choice(self.founders)
        if home.up and home.runtime is not None:
            home.inside(home.runtime.change_settings, order)
        self.kernel.after(ORDER_AGAIN_S, self._order, order)

    def write_off(self, home: Home) -> None:
        """Tell the owner that a machine is gone for good. She removes its vote if all others make no quorum."""
        if not self._written_off:
            self.kernel.after(OWNER_LOOKS_S, self._remove_voters)
        self._written_off.add(home.peer)

    def _remove_voters(self) -> None:
        if self.closed or self.decision.finished:
            return
        view = self.decision.view
        gone = {voter.peer_id: voter.generation for voter in view.voting if voter.peer_id in self._written_off}
        if view.voters - len(gone) < view.quorum:
            self.reached["the owner has removed a voter"] += 1
            self.invariants.removed |= frozenset(gone)
            self.liveness.disturbed_at = self.now  # without a quorum, nobody could get a vote until now
            signature = self._signed(removal_text(self.spec.run_id, view.number, gone))
            removal = RemoveVoters(view.number, gone, signature.hex())
            for home in self.founders:
                if home.up and home.runtime is not None:
                    home.inside(home.runtime.remove_voters, removal)
        self.kernel.after(OWNER_LOOKS_S, self._remove_voters)
