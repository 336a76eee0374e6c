"""Small open runs for `OpenRunWorld`, whose bytes and seconds are given instead of planned."""

from actors.steps.open_run.flowing.useful_uplink import MBIT
from actors.steps.shared.setup import ConsensusConfig
from benchmarks.open.open_run import OpenRun, ShardSeconds, StageSizes
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.machines.participant import Lab, PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes
from sharding.config import AveragingConfig, LayoutConfig
from sharding.train_config import LostStagePolicy
from tests.worlds.steps.world import step_setup

CARD_FLOPS = 4e12
"""A holder is about fifty times slower."""
LAB = Lab(HomeConnection.of_mbps(1000, 1000, 25), HomeConnection())


def home(up_mbps, down_mbps=1000):
    return PlannedParticipant("home", CARD_FLOPS, connection=HomeConnection(up_mbps * MBIT, down_mbps * MBIT, 0.025))


def small_run(
    microbatch_s=(2.0, 2.0),
    *,
    boundary=1e5,
    part=100e6,
    state=1e6,
    chunks=30,
    state_chunks=10,
    sums=0,
    interval=4,
    check_share=0.0,
    **changes,
):
    """Return a run whose first round has a single step. Sizes are bytes, and `changes` are those of its setup."""
    stages = len(microbatch_s)
    settings = {
        "layout": LayoutConfig(stages, reserved_stages=[-1], max_model_share=1.0, rebalance=False, holders=2),
        "averaging": AveragingConfig(interval, growth=interval, flowing=True),
        "consensus": ConsensusConfig(check_share=check_share),
        "steps": 10**6,
        "num_microbatches": 12,
        "max_in_flight": 8,
        "tokens_per_microbatch": 4096,
        "snapshot_interval": 256,
        "on_stage_lost": LostStagePolicy.ROLLBACK,
        "validate_every": 0,
        "min_timeout_s": 40.0,
        "heartbeat_s": 4.0,
        "part_bytes": round(part),
        "chunk_scale": 8,
    }

    def seconds(stage, machine):
        both_s = microbatch_s[stage] * CARD_FLOPS / machine.flops
        return ShardSeconds(both_s / 3, 2 * both_s / 3)

    return OpenRun(
        RunConfig(),
        step_setup(stages, **settings | changes),
        LAB,
        cards=[PlannedParticipant("card", CARD_FLOPS, lab=LAB)] * 8,
        homes=[],
        stages=[StageSizes(0, chunks, part, state)] * stages,
        boundaries=[BoundaryBytes(boundary, boundary)] * (stages - 1),
        seconds=seconds,
        state_chunks=state_chunks,
        sums=sums,
    )
