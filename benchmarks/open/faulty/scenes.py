"""The situations in which a contributor sends its different messages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from actors.steps.consensus.schema import Message
from actors.steps.pipeline.messages import Forward
from benchmarks.open.faulty.worlds import WatchedWorld, three_stages, two_stages, without_flowing

RESTART_S = 3.0
SAVED_S = 15.0
"""By this time of a round, the leader has the state of its stage on its disk."""


def _nothing(world: WatchedWorld) -> None:
    """The run goes on."""


def _subject_restarts(world: WatchedWorld) -> None:
    """It fetches a state, and asks to be admitted again."""
    assert world.subject is not None
    world.fault("kill", world.subject, RESTART_S)


def _leader_restarts(world: WatchedWorld) -> None:
    """The next leader asks all members what they have."""
    world.kernel.after(SAVED_S, world.fault, "kill", world.leader, RESTART_S)


@dataclass(frozen=True)
class Scene:
    """A world, and what happens in it with and without a bug."""

    name: str
    build: Callable[[], WatchedWorld]
    stage: int = 0
    """The stage of the subject."""
    begin: Callable[[WatchedWorld], None] = _nothing
    """Lets something happen at the moment when the bug begins."""
    invents: bool = False
    """Whether the subject sends the message without a cause."""
    only: type[Message] | None = None
    """The one message for which the scene is needed."""

    def world(self) -> WatchedWorld:
        """Return a new world whose homes all work, at the beginning of a round."""
        world = self.build()
        world.subject = world.contributors_of(self.stage)[0]
        return world


STEADY = Scene("steady", two_stages)
MIDDLE = Scene("middle", three_stages, stage=1)
RESTART = Scene("restart", two_stages, begin=_subject_restarts)
NEW_LEADER = Scene("new-leader", two_stages, begin=_leader_restarts)
INVENTED = Scene("invented", two_stages, invents=True)
EXACT = Scene("exact", without_flowing)
EXACT_INVENTED = Scene("exact-invented", without_flowing, invents=True)
FIRST = Scene("first", three_stages, only=Forward)
FAMILIES = ((STEADY, MIDDLE, RESTART, NEW_LEADER, INVENTED), (EXACT, EXACT_INVENTED), (FIRST,))
"""A bug is tried once in each family, in the first scene in which it changes a message."""
SCENES = {scene.name: scene for family in FAMILIES for scene in family}
