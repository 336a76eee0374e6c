"""Worlds of the step protocol in which one participant lies, with random faults of others. See docs/threat_model.md."""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.messages import Accept
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from tests.worlds.lies.liar import DoubleVoter, RandomLiar, Tampering
from tests.worlds.nodes import Node
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.steps.seeds import SETTLE_S, names_of, with_rounds
from tests.worlds.steps.world import StepWorld, few_for
from tests.worlds.trace import Trace

LAYOUTS = ((7,), (3, 4), (2, 2, 3))
"""Seven participants, and without the liar at least one replica of each stage."""
UNBALANCED = ((5, 2, 2), (2, 2, 5))
"""Layouts in which replicas move."""
DOUBLE_VOTES = 0.05
"""Share of the worlds with a `DoubleVoter`."""
THE_END = effects.Send("", Abort("it is over"))
"""No honest participant sends it while the run continues. The liar knows it from the first commit on: before, the run
needs every participant."""


def build(
    seed: int,
    kinds: Sequence[Tampering] = tuple(Tampering),
    *,
    moves: bool = False,
    layouts: Sequence[Sequence[int]] = LAYOUTS,
    **changes: Any,
) -> tuple[StepWorld, RandomLiar]:
    """Return the world of a seed, and its liar.

    moves: the run is longer, replicas move, and each may hold two of three stages.
    changes: to the setup of the run.
    """
    rng = random.Random(f"lies {seed}")
    layout = rng.choice(UNBALANCED if moves else layouts)
    name = rng.choice(names_of(layout))
    quality = Quality(rng.choice([0.005, 0.02]), rng.choice([0.0, 0.02]))
    setup = {"liars": 1, "max_share": 0.5, **({"max_share": 0.7, "steps": 12} if moves else {}), **changes}

    def meddle(who: str, effect: Any) -> list[Any]:
        if isinstance(effect, effects.Committed):
            liar.watch(THE_END)
        if not isinstance(effect, effects.Send):
            return [effect]
        if double is not None and double.intercepts(who, effect):
            liar.told["double votes"] += 1
            return []
        liar.watch(effect)
        return list(liar.instead(effect)) if who == name else [effect]

    class Protocol(StepProtocol):
        """Its lies are in envelopes, too, under its own signature."""

        def __init__(self, *given: Any, **named: Any) -> None:
            super().__init__(*given, **named)
            self.context.mesh.intercept = partial(meddle, self.context.me.name)

    settings: dict[str, Any] = {"few": few_for(seed), **setup}
    world = StepWorld(seed, layout, quality, Trace(), Protocol, meddle=meddle, liar=name, **settings)
    peers = [member.peer_id for member in world.members]
    names = [member.name for member in world.members]
    liar = RandomLiar(rng, peers, names, kinds, rng.choice([0.02, 0.1, 0.3]), partial(_signed, world.named(name)))
    honest = [one for one in names if one != name]
    for at in (rng.uniform(1.0, 20.0) for _ in range(rng.choice([0, 0, 1, 3]))):
        kind = rng.choice(["kill", "freeze", "join", "return"])
        who = {"join": f"joins-{at:.0f}", "return": name}.get(kind) or rng.choice(honest)
        kind = "kill" if kind == "return" else kind
        world.kernel.at(at, world.begin, WorldFault(at, kind, (who,), rng.uniform(1.0, 10.0)))
    double = DoubleVoter(world, rng) if rng.random() < DOUBLE_VOTES else None
    return world, liar


def _signed(node: Node[StepProtocol], message: Any) -> Any:
    """A liar signs the proposals that it has changed: the others ignore those without a signature."""
    if not isinstance(message, Accept) or message.signed is None:
        return message
    return replace(message, signed=node.core.context.proofs.propose(message.slot, message.ballot, message.decision))


def one(seed: int, kinds: Sequence[Tampering] = tuple(Tampering), **changes: Any) -> Counter[str]:
    """Run the world of a seed to its end. Returns what was reached. Raises Violation."""
    world, liar = build(seed, kinds, **changes)
    outcome = world.settle(SETTLE_S)
    if outcome and not _honest_state_lost(world):
        raise world.violation(f"{outcome}, although each stage has an honest replica that was never killed")
    for node in world.up():
        removed = {world.nodes[peer].name for peer in node.core.context.decision.liars_removed}
        if node.name != world.liar and removed - {world.liar}:
            raise world.violation(f"{', '.join(removed)} was removed as a liar")
    reached = Counter(dict.fromkeys(liar.told, 1))
    reached.update({f"note {kind}": 1 for kind in world.notes})
    reached[f"ended: {outcome or 'all committed'}"] += 1
    reached["a move"] = min(1, world.invariants.moves)
    return reached


def _honest_state_lost(world: StepWorld) -> bool:
    """Whether all honest replicas of some stage were killed or moved. These worlds have no snapshots."""
    nodes = [(member.stage, world.named(member.name)) for member in world.members if member.name != world.liar]
    kept = {stage for stage, node in nodes if node.core.stage == stage and node.generation == 0}
    return len(kept) < world.setup.stages


if __name__ == "__main__":
    options = parser(__doc__, 1000)
    options.add_argument("--moves", action="store_true", help="longer runs in which replicas change their stage")
    options.add_argument("--interval", type=int, default=1, help="as averaging.interval")
    options.add_argument("--bits", type=int, default=32, choices=(32, 16, 8, 4, 2), help="as averaging.bits")
    given = options.parse_args()
    sys.exit(run_seeds(partial(with_rounds, partial(one, moves=given.moves), given.interval, bits=given.bits), given))
