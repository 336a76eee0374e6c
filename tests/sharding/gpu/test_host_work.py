"""What a commit copies between host and device, and how much memory the device needs."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from unittest import mock

import numpy as np
import pytest

from sharding.config import AveragingConfig, CodecConfig
from sharding.engine import host_copies, weight_update
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.optimizers import reproducible
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.gpu.training import MODEL, Setting

pytestmark = pytest.mark.slow
DEEP = replace(MODEL, num_layers=6)
IDS = np.arange(2, dtype=np.uint16).reshape(1, 2)


def commits(gpu, rank, rendezvous, how, kernel="6.8.0", **settings):
    """Return bytes a parameter that the second commit has copied, those not pinned, the peak, and the hash."""
    local = LocalConfig(device="cuda", dtype="bf16", **settings.pop("local", {}))
    with (
        mock.patch("platform.release", lambda: kernel),
        mock.patch.object(host_copies, "BLOCK", 10_000),
        mock.patch.object(weight_update, "BLOCK", 30_000),
        mock.patch.dict(reproducible.CHUNK, cuda=30_000),
    ):
        averaging = AveragingConfig(interval=2 if how == "round" else 1)
        engine = StageEngine(
            EngineSpec(
                model=DEEP,
                stage=partition(DEEP, 1)[0],
                optimizer=Setting().optimizer,
                train=TrainConfig(seed=0, steps=10, num_microbatches=1),
                local=local,
                rank=rank,
                rendezvous=rendezvous,
                codec=CodecConfig(name="dense"),
                averaging=averaging,
            )
        )
        for step in range(2):
            engine.loss((step, 0), IDS, IDS, 1.0)
            with gpu.counting() as counts:
                if how == "round":
                    engine.apply_round(engine.export_round(step, 1), step, 1)
                elif how == "averaged":
                    engine.apply(engine.export_gradient(), 0.5, step)
                else:
                    engine.keep_gradient()
                    engine.apply(None, 0.5, step)
                found = engine.parameter_hash()
        with ThreadPoolExecutor(1) as beside:
            hashing = beside.submit(engine.parameter_hash)
            engine.loss((2, 0), IDS, IDS, 1.0)
            assert hashing.result() == found
    sizes = (counts.copied_bytes, counts.pageable_bytes, gpu.peak_bytes)
    return *(size / engine.parameters_count for size in sizes), found


def measured(how, ranks=1, **settings):
    return on_gpus(partial(commits, how=how, **settings), ranks=ranks)[0]


def test_a_commit_copies_little_through_pinned_memory_and_allocates_nothing_of_the_stages_size():
    cases = {
        "alone": (measured("alone"), 4, 19.5),  # for the hash
        "averaged": (measured("averaged"), 12, 19.5),
        "offloaded": (measured("alone", local={"offload": "cpu"}), 6, 7),
        "round": (measured("round"), 28, 19.5),  # start weights and momentum cross the bus, and do not stay
    }
    for case, ((copied, pageable, peak, _), most_copied, most_held) in cases.items():
        assert copied <= most_copied and pageable == 0 and peak <= most_held, case
    assert len({cases[case][0][-1] for case in ("alone", "averaged", "offloaded")}) == 1, "all give the same bits"


def test_nothing_is_pinned_under_wsl():
    copied, pageable, *_ = measured("averaged", kernel="5.15.167.4-microsoft-standard-WSL2")
    assert pageable == copied


def test_two_ranks_keep_their_gradient_and_hash_beside_a_microbatch():
    copied, pageable, peak, _ = measured("alone", 2, local={"tensor_parallel": 2})
    assert copied <= 2.5 and pageable == 0 and peak <= 13


def commits_of_unequal_cards(gpu, rank, rendezvous):
    gpu.card = replace(gpu.card, flops=(3e12, 1e12)[rank])
    return commits(gpu, rank, rendezvous, "alone", local={"tensor_parallel": 2})


def test_a_card_that_is_three_times_as_fast_holds_three_quarters_of_the_weights():
    copied_for_the_hash = [found[0] for found in on_gpus(commits_of_unequal_cards, ranks=2)]
    shared = 6 * 2 * 32 * 128 / 534_144 / 2  # both hold all of the key/value head that their query heads share
    assert copied_for_the_hash == pytest.approx([4 * (0.75 + shared), 4 * (0.25 + shared)], abs=0.02)
