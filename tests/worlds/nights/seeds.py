"""Days of a hosted training in which each home is off for 8 to 14 hours, by a shutdown, a power cut or sleep.

python -m tests.worlds.nights.seeds --seeds 3 --compute 5   # a week each of 2, 4 and 8 homes
python -m tests.worlds.nights.seeds --seeds 30 --hour 60    # the same weeks, with hours of a minute
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from functools import partial

from actors.steps.shared import effects
from orchestrator.testing.home import Home
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.seeds import TOTAL, parser, run_seeds
from tests.worlds.trace import Trace

LAYOUTS = ((1, 1), (2, 2), (2, 2, 2, 2))
WAYS = ("shutdown", "power cut", "sleep")
MAX_STALL_S = 120.0
"""When all stages and a quorum are back, a step follows within this time."""
COMPUTE_S = 2.0
LOOK_S = 5.0


class Nights:
    """Switches the homes of a world off and on, and checks what is promised. Its methods raise Violation."""

    def __init__(self, world: ClubWorld, say: Callable[[str], object] = lambda line: None) -> None:
        self._world = world
        self._say = say
        self._step = 0
        self._stalled_since = 0.0
        self.longest_stall_s = 0.0
        world.watch = self._trace

    def _trace(self, home: Home, effect: effects.Effect) -> None:
        if isinstance(effect, effects.Notify):
            self._world.say(home, effect.event.sentence)

    def live(self, days: int, hour_s: float, ways: tuple[str, ...] = WAYS) -> None:
        """Let the days pass. People go to bed within four hours of each other."""
        world = self._world
        rng = self._world.kernel.rng
        world.until(lambda: world.step > 0, 300, "the first step")
        plan: list[tuple[float, str, str, float]] = []
        for day in range(days):
            for home in world.homes.values():
                off = world.now + (24 * day + rng.uniform(2, 6)) * hour_s
                night = rng.uniform(8, 14) * hour_s
                plan += [(off, home.name, rng.choice(ways), night), (off + night, home.name, "morning", 0.0)]
        end = world.now + 24 * days * hour_s
        for at, name, what, night in sorted(plan):
            self._watch_until(at)
            self._do(world.named(name), what, max(1.0, at + night - world.now))
        self._watch_until(max(end, world.now + 2 * MAX_STALL_S))

    def _do(self, home: Home, what: str, night_s: float) -> None:
        world = self._world
        world.reached[f"{TOTAL}{what}"] += 1
        if what == "morning":
            world.switch_on(home)
            day, others = divmod(world.reached[f"{TOTAL}{what}"], len(world.homes))
            if not others:
                self._say(
                    f"{len(world.homes)} homes after night {day}: step {world.step}, "
                    f"longest wait {self.longest_stall_s:.0f} s\n"
                )
            return
        if what == "shutdown":
            world.shut_down(home)
        elif what == "sleep":
            world.pause(home, night_s)
        else:
            world.crash(home, machine=True)
        self._stalled_since = world.now
        if 2 * len(world.up()) > len(world.homes) and not self._has_quorum():
            raise world.violation(f"most homes are on, but have no quorum without {home.name}")
        if (found := world.checkpoints()) and world.copies(found[0]) < world.spec.checkpoint.keepers:
            raise world.violation(f"too few homes keep the newest checkpoint, {found[0].id.folder}")

    def _has_quorum(self) -> bool:
        assert self._world.newest is not None
        view = self._world.newest.view
        return sum(self._world.homes[one.peer_id].up for one in view.voting) >= view.quorum

    def _can_train(self) -> bool:
        """Whether a quorum and all stages are back.

        A stage is back with a home that has its newest state. If that was lost or is in another home, all stages
        need the homes that can restore a checkpoint.
        """
        world = self._world
        decision = self._world.newest
        assert decision is not None
        stages = {home.peer: decision.assignments[home.peer][-1] for home in world.up()}
        if not self._has_quorum() or len(set(stages.values())) < world.spec.layout.stages:
            return False
        if len({stages[home.peer] for home in world.up() if self._holds(home)}) == world.spec.layout.stages:
            return True
        found = [one for one in world.checkpoints() if one.id.commit <= decision.step]
        return len(world.up()) == len(world.homes) or bool(
            found and world.has_trustees and world.copies(found[0], world.up())
        )

    def _holds(self, home: Home) -> bool:
        context = home.participant.context if home.participant else None
        decision = self._world.newest
        if context is None or decision is None or context.decision.rollbacks != decision.rollbacks:
            return False
        return decision.step in (context.held.commit, *context.rollback_candidates)

    def _watch_until(self, end: float) -> None:
        world = self._world
        while world.now < end:
            world.kernel.run(min(end, world.now + LOOK_S))
            world.check()
            step = max((home.participant.step for home in world.up() if home.participant), default=0)
            step = max(step, world.step)
            has_advanced = step > self._step
            self._step = step
            if has_advanced or not self._can_train():
                self._stalled_since = world.now
            self.longest_stall_s = max(self.longest_stall_s, world.now - self._stalled_since + LOOK_S)
            if self.longest_stall_s > MAX_STALL_S:
                raise world.violation(f"all stages and a quorum are back, but no step follows in {MAX_STALL_S:.0f} s")


def one_seed(
    seed: int,
    days: int = 7,
    hour_s: float = 3600.0,
    file: str = "club.yaml",
    ways: tuple[str, ...] = WAYS,
    compute_s: float = COMPUTE_S,
) -> Counter[str]:
    """Run one world, and return what it has reached. Raises Violation."""
    layout = LAYOUTS[seed % len(LAYOUTS)]
    fastest_step_s = (len(layout) + 1) * compute_s
    spec = club_spec(len(layout), round((18 * days * hour_s + 1000) / fastest_step_s), file)
    with ClubWorld(seed, layout, spec, compute_s=compute_s, trace=Trace()) as world:
        nights = Nights(world, sys.stderr.write)
        nights.live(days, hour_s, ways)
        world.reached[f"{sum(layout)} homes, whose longest wait for a step was {nights.longest_stall_s:.0f} s"] = 1
        return world.reached + Counter({f"{TOTAL}steps": world.step, f"{TOTAL}steps lost": world.steps_lost})


def main() -> int:
    """Run the seeds of the command line, and return the exit code."""
    options = parser(__doc__, 3)
    options.add_argument("--days", type=int, default=7)
    options.add_argument("--hour", type=float, default=3600.0, help="the virtual seconds that an hour of the story has")
    options.add_argument("--config", default="club.yaml", help="the shipped config whose settings are used")
    options.add_argument("--compute", type=float, default=COMPUTE_S, help="the seconds of a microbatch at one stage")
    given = options.parse_args()
    week = partial(one_seed, days=given.days, hour_s=given.hour, file=given.config, compute_s=given.compute)
    return run_seeds(week, given)


if __name__ == "__main__":
    sys.exit(main())
