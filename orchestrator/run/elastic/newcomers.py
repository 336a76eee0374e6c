"""Starts participants on chosen nodes, in threads, so that the driver goes on watching the run.

`Supervisor` passes each `Start` that `Growth` decides to `start`. Its thread reserves room, creates the actors and
connects them to the mesh. `Supervisor` collects the outcomes from `news` at a later poll.
"""

from __future__ import annotations

import contextlib
import itertools
import queue
import threading
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from ray.exceptions import RayTaskError

from actors.interface.errors import reason
from actors.interface.tracebacks import worker_raised
from actors.run_events.base import RunEvent
from actors.run_events.driver import NewcomerFailed, NewcomerStarted
from actors.run_events.nodes import NodeTaken
from actors.shards.kernel_files import MAX_DONORS
from orchestrator.config.run_config import RunConfig
from orchestrator.run.cluster.machines import NoRoomError, reserved_on
from orchestrator.run.elastic.observation import Start
from orchestrator.run.participants.launcher import (
    LaunchedParticipant,
    create_participant,
    newcomer_spec,
    start_newcomer,
)
from orchestrator.run.participants.report import ReportOpener


class Newcomers:
    """The starts of one launch of a run.

    Args:
        config: of the run.
        report: opens the run's report, for newcomers.
        started: the driver's participants. A newcomer is appended once its actor exists.
    """

    def __init__(self, config: RunConfig, report: ReportOpener, started: list[LaunchedParticipant]) -> None:
        self._config = config
        self._report = report
        self._started = started
        self._numbers = itertools.count(1)
        self._under_way: dict[Start, list[str]] = {}
        """Each start, with the names of its participants."""
        self._news: queue.SimpleQueue[tuple[RunEvent, str]] = queue.SimpleQueue()
        self._lock = threading.Lock()
        """Held while an actor is created, so that none is created after `close`."""
        self._is_closed = False

    @property
    def under_way(self) -> dict[Start, list[str]]:
        """The starts that have not ended, with the names of their participants."""
        return dict(self._under_way)

    def news(self) -> Iterator[tuple[RunEvent, str]]:
        """Yield what has happened since the last call, with the node."""
        while not self._news.empty():
            yield self._news.get()

    def start(
        self, start: Start, node_name: str, taken: Collection[str], guides: Mapping[LaunchedParticipant, int]
    ) -> None:
        """Start the participants of `start` in a new thread, under names that are not `taken`.

        `guides` maps the participants through which newcomers find the mesh to their stages.
        """
        specs = (newcomer_spec(self._config, self._report, number) for number in self._numbers)
        unused = itertools.islice((spec for spec in specs if spec.name not in taken), start.workers + start.spares)
        asked_stages = dict(enumerate(start.stages))
        new_specs = [
            replace(
                spec,
                spare=index >= start.workers,
                is_supervised=True,
                node=start.node,
                is_newcomer=True,
                mesh=replace(spec.mesh, stage=asked_stages.get(index, spec.mesh.stage)),
            )
            for index, spec in enumerate(unused)
        ]
        self._under_way[start] = [spec.name for spec in new_specs]

        def run() -> None:
            # Without room, another job was faster. The next look at the cluster shows that.
            needs = [spec.needs for spec in new_specs]
            with contextlib.suppress(NoRoomError), reserved_on([start.node] * len(new_specs), needs) as reservations:
                with self._lock:
                    created = (
                        [] if self._is_closed else list(map(create_participant, new_specs, reservations, strict=True))
                    )
                    self._started.extend(created)
                with ThreadPoolExecutor(len(new_specs)) as pool:
                    for newcomer in created:
                        self._news.put((NodeTaken(newcomer.spec.name, node_name), start.node))
                        pool.submit(self._connect, newcomer, guides)

        def run_to_end() -> None:
            try:
                run()
            except Exception as error:  # the run continues without them, whatever went wrong
                self._news.put((NewcomerFailed(", ".join(self._under_way[start]), reason(error)), start.node))
            finally:
                del self._under_way[start]

        threading.Thread(target=run_to_end, name="newcomers", daemon=True).start()

    def _connect(self, newcomer: LaunchedParticipant, guides: Mapping[LaunchedParticipant, int]) -> None:
        spec = newcomer.spec
        try:
            start_newcomer(self._config, newcomer, list(guides), kernel_donors(guides) if spec.local.compile else ())
        except Exception as error:  # the run continues without this newcomer
            if isinstance(error, RayTaskError) and (traced := worker_raised(spec.name, error)):
                self._news.put((traced, spec.node))
            self._news.put((NewcomerFailed(spec.name, reason(error)), spec.node))
            newcomer.kill()
        else:
            self._news.put((NewcomerStarted(spec.name), spec.node))

    def close(self) -> None:
        """Create no further actor. Those that exist are in the driver's list, and end with the others."""
        with self._lock:
            self._is_closed = True


def kernel_donors(guides: Mapping[LaunchedParticipant, int]) -> list[LaunchedParticipant]:
    """Choose the participants whose compiled kernels a newcomer copies. `guides` has their stages, oldest first.

    The newcomer's stage is not known yet, so the donors are the oldest of the first, a middle and the last stage.
    """
    oldest: dict[int, LaunchedParticipant] = {}
    for guide, stage in guides.items():
        oldest.setdefault(stage, guide)
    stages = sorted(oldest)
    if len(stages) > MAX_DONORS:
        stages = [stages[0], stages[len(stages) // 2], stages[-1]]
    return [oldest[stage] for stage in stages]
