"""A liar that votes for every leader, while two halves of the others cannot reach each other.

Each half is a majority with its vote. Random changes of messages do not find this attack: it needs many fitting lies.
"""

from __future__ import annotations

import random
from itertools import product

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.messages import Accept, Accepted, Endorsed, Prepare, Promise
from actors.steps.consensus.proof import Vote
from actors.steps.core.effects import Send
from actors.steps.core.events import Received
from actors.steps.core.step_state import StepContext
from orchestrator.simulation.faults import WorldFault
from orchestrator.simulation.steps.world import StepWorld

SPLIT_S = 80.0
"""A world gives up after 100 s if no participant holds the newest commit, which only the liar may know of."""


class DoubleVoter:
    """Splits the honest participants of a world for some time, and answers for its liar meanwhile."""

    def __init__(self, world: StepWorld, rng: random.Random) -> None:
        self._world, self._liar = world, world.named(world.liar)
        self._since = rng.uniform(5.0, 10.0)
        honest = [member.name for member in world.members if member.name != world.liar]
        rng.shuffle(honest)
        for pair in product(honest[::2], honest[1::2]):
            world.kernel.at(self._since, world.begin, WorldFault(self._since, "pair", pair, SPLIT_S))

    def intercepts(self, who: str, send: Send) -> bool:
        """Return whether a message is dropped, because it is from or for the liar. Requests for votes are granted."""
        world, sender = self._world, self._world.named(who)
        if not 0 <= world.now - self._since < SPLIT_S or self._liar.peer not in (sender.peer, send.to):
            return False
        if sender is not self._liar and isinstance(send.message, Prepare | Accept):
            answer = Received(self._liar.peer, self._grant(send.message, sender.core.context))
            world.kernel.after(0.01, world.deliver, sender, sender.generation, answer)
        return True

    def _grant(self, request: Prepare | Accept, leader: StepContext) -> Promise | Endorsed | Accepted:
        liar, slot, ballot = self._liar.core.context, request.slot, request.ballot
        if isinstance(request, Prepare):
            report = MemberReport(liar.me.generation, -1, {}, 0.0, False, liar.setup.config_hash)
            return Promise(slot, ballot, None, report)
        endorsed = request.endorsement is not None and request.endorsement.ballot == ballot
        signature = liar.proofs.sign(leader.view, ballot, request.decision, Vote.ACCEPT if endorsed else Vote.ENDORSE)
        return (Accepted if endorsed else Endorsed)(slot, ballot, liar.me.generation, signature)
