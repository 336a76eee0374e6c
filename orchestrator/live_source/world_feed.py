"""Runs a live source for the participants of a world. Virtual time stands still while the source works."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from actors.participant.runtime import ParticipantRuntime
from actors.run_events.base import RunEvent
from orchestrator.config.run_config import RunConfig
from orchestrator.live_source.feeder import Feeder, RunOverError
from orchestrator.run.ending.errors import RunFailedError
from orchestrator.testing.feed import Feed
from orchestrator.testing.world import VirtualWorld

ANSWER_S = 0.01


class WorldFeed(Feed):
    """Runs the feeder between the moments of a world. The arguments are those of `LIVE_FEED`."""

    def __init__(
        self,
        config: RunConfig,
        world: VirtualWorld,
        report: Callable[[RunEvent], None],
        advance: Callable[[], None],
        is_over: Callable[[], bool],
    ) -> None:
        self._advance = advance
        self._is_over = is_over
        self._feeder = Feeder(config, WorldParticipants(world, self._wait), report)

    @property
    def stop_reason(self) -> str:
        """Why the driver has to stop the run; empty while the source goes on."""
        return self._feeder.stop_reason

    def poll(self) -> None:
        """Give the participants what they lack. Raises what has ended the run while the source waited."""
        try:
            self._feeder.poll()
        except RunOverError as over:
            if over.__cause__ is not None:
                raise over.__cause__ from None

    def close(self) -> None:
        """Let the source clean up."""
        self._feeder.close()

    def has_finished_run(self) -> bool:
        """Return whether the source has given its last round. Raises what it has raised, or RunFailedError."""
        if (error := self._feeder.error) is not None:
            raise error.__cause__ or RunFailedError(str(error))
        return self._feeder.has_ended

    def _wait(self) -> None:
        """Advance while the source waits for weights. What ends the run meanwhile is no error of the source."""
        try:
            self._advance()
        except Exception as error:
            raise RunOverError from error
        if self._is_over():
            raise RunOverError


class WorldParticipants:
    """Implements `Participants`. `wait` lets the world go on for a moment, with its faults and its report."""

    def __init__(self, world: VirtualWorld, wait: Callable[[], None]) -> None:
        self._world = world
        self.wait = wait

    def names(self) -> list[str]:
        """Return the names of those whose processes run."""
        return [home.name for home in self._world.up() if home.runtime is not None]

    def ask(self, requests: Mapping[str, object], timeout_s: float) -> dict[str, Any]:
        """Send each its request, and let time pass until all that live have answered."""
        world = self._world
        answers: dict[str, Any] = {}

        async def ask(name: str, runtime: ParticipantRuntime) -> None:
            answers[name] = await runtime.ask(requests[name])

        asked = []
        for home in world.up():
            if home.name in requests and home.loop is not None and home.runtime is not None:
                home.loop.start(ask(home.name, home.runtime))
                asked.append((home.name, home.loop))
        deadline = world.now + timeout_s
        world.kernel.run(world.now)
        while world.now < deadline and any(name not in answers and not loop.dead for name, loop in asked):
            world.kernel.run(world.now + ANSWER_S)
        return {name: answer for name, answer in answers.items() if answer is not None}

    def now(self) -> float:
        """Return the world's time."""
        return self._world.now
