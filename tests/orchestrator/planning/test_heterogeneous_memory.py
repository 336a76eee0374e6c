"""The search fills cards of different sizes only as far as a run's microbatches in flight allow."""

from orchestrator.config.loading import load
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection


def test_cards_of_different_sizes_get_a_layout_for_a_large_model():
    settings = ["model.preset=8b", "train.num_microbatches=64", "train.microbatch_size=1", "train.seq_len=2048"]
    config = load(None, [*settings, "local.activation_checkpointing=true", "local.dtype=bf16"])
    link = HomeConnection.of_mbps(100, 500, 10)
    cards = [PlannedParticipant(str(n), 4e13, (8e9, 12e9, 16e9, 24e9)[n % 4], link, on_gpu=True) for n in range(40)]
    assert find_layouts(config, cards)
