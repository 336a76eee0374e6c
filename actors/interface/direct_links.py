"""Decides which runs have direct links between their ranks.

The rules read only the run's settings, so the driver and the participants come to the same answer.
"""

from __future__ import annotations

from typing import Any, Protocol

from actors.interface.config import MeshConfig
from actors.interface.site import OPERATOR, Site, has_one_owner
from actors.limits.config import LimitsConfig
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.setup import ConsensusConfig, StepSections
from actors.transport.emulation.config import EmulateConfig
from checkpoint.config import CheckpointConfig
from sharding.codecs.formats import Direction, message_format
from sharding.config import AveragingConfig, CodecConfig, LayoutConfig, ModelConfig


class _Run(Protocol):
    @property
    def site(self) -> Site: ...
    @property
    def mesh(self) -> MeshConfig: ...
    @property
    def model(self) -> ModelConfig: ...
    @property
    def layout(self) -> LayoutConfig: ...
    @property
    def codec(self) -> CodecConfig: ...
    @property
    def averaging(self) -> AveragingConfig: ...
    @property
    def consensus(self) -> ConsensusConfig: ...
    @property
    def checkpoint(self) -> CheckpointConfig: ...
    @property
    def emulate(self) -> EmulateConfig: ...
    @property
    def limits(self) -> LimitsConfig: ...


def has_direct_links(run: _Run) -> bool:
    """Whether these are the settings of one owner's cluster with a fast network."""
    site = run.site
    is_own_cluster = site.role is OPERATOR and has_one_owner(site, run.checkpoint) and not run.layout.reserved
    if not (run.mesh.direct_links and is_own_cluster and site.trains and not run.consensus.liars):
        return False
    return not (run.mesh.profile == "wan" or _shapes_links(run) or _saves_bytes(run))


def _shapes_links(run: _Run) -> bool:
    """Whether the run emulates slow links or limits traffic, which only Tessera's own transport can do."""
    emulated: tuple[Any, ...] = (run.emulate, *run.emulate.overrides)
    is_emulated = any(link.up_mbps or link.down_mbps or link.delay_ms or link.jitter_ms for link in emulated)
    return bool(is_emulated or run.limits.up_mbps or run.limits.gb_per_day)


def _saves_bytes(run: _Run) -> bool:
    """Whether the run uses compression or local steps. Both are for slow links, and work in host memory."""
    boundaries = range(run.layout.stages - 1)
    formats = (message_format(run.codec.at(number), run.model, Direction.FORWARD) for number in boundaries)
    is_plain = all(format_.plain_dtype for format_ in formats)
    return not is_plain or run.averaging.has_local_steps or run.averaging.bits < 32


def kept_for_checks(run: StepSections) -> int:
    """Return how many results a rank keeps after its neighbour has pulled them, so that a twin can check them.

    A *twin* is another replica of the stage, which recomputes a microbatch to detect wrong results.

    A check begins when a microbatch returns. Until then, a stage has had two results for each one in flight.
    """
    if not run.consensus.check_share:
        return 0
    return 2 * min(schedule_of(run.train).in_flight(run.layout.stages), run.train.num_microbatches) + 4
