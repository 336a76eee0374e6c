"""Labs give other weights to their sources, of which each has its own copy in a folder of its own."""

from __future__ import annotations

import json
import shutil
from types import SimpleNamespace

import pytest

from orchestrator.club.log.changes import SetSettings
from orchestrator.club.log.run_rules import OTHER_SOURCES, why_not_set
from orchestrator.club.people.setting_requests import weighted_sources
from orchestrator.club.switching.carried import steered_start
from orchestrator.club.switching.rule import Saved
from orchestrator.config.loading import load
from orchestrator.data.config import MixedSource
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from sharding.plan.steering import MIX, Change

pytestmark = pytest.mark.slow
BATCH = 8


def config_of(folder):
    mix = f"data.mix=[{{source: {folder}/web.txt, weight: 7}}, {{source: {folder}/code.txt, weight: 1}}]"
    return resolve_data(load(None, [mix, "train.seq_len=16", "train.num_microbatches=4", "train.microbatch_size=2"]))


@pytest.fixture
def labs(tmp_path, monkeypatch):
    """The folders of north and east."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (north := tmp_path / "north").mkdir()
    for name, letters in (("web", "wxyz"), ("code", "cdef")):
        (north / f"{name}.txt").write_text("".join(letters[number**2 % 7 % 4] for number in range(20_000)))
    return north, shutil.copytree(north, tmp_path / "east")


def asked(folder, **weights):
    sources = [MixedSource(f"{folder}/{name}.txt", weight) for name, weight in weights.items()]
    return SetSettings(0, json.dumps({MIX: weighted_sources(config_of(folder), sources)}, sort_keys=True), 0)


def test_each_lab_names_its_own_copies_and_all_train_on_the_new_weights(labs):
    north, east = labs
    change = asked(north, web=1, code=3)
    assert change == asked(east, code=3, web=1) and str(north) not in change.settings

    config = config_of(east)
    notice = SimpleNamespace(in_training=1, first_timeline=0, labs=None, data=config.data)
    state = SimpleNamespace(is_ordered_by_host=False, notice=notice, settings=())
    assert (why_not_set(state, change), why_not_set(state, asked(north, code=1))) == ("", OTHER_SOURCES)

    opener = OpenTokens(config.data, config.train)
    tokens = opener.steered(opener.open(lambda: None), config.steering.after([Change(2, change.settings)]))
    is_code = [chr(tokens.train_sample(number)[3]) in "cdef" for number in range(4 * BATCH)]
    assert (sum(is_code[: 2 * BATCH]), sum(is_code[2 * BATCH :])) == (2, 12)


@pytest.mark.parametrize(("commit", "first"), [(10, 4), (3, 3)], ids=["before the checkpoint", "after it"])
def test_the_next_cut_knows_where_a_mix_has_begun_so_that_no_source_repeats_samples(labs, commit, first):
    config = config_of(labs[0])
    saved = Saved(0, commit, changes=1, decided_at=(4,), mix_starts=(4 * BATCH,))
    later = steered_start(config, [asked(labs[0], web=1, code=3)], saved, commit * BATCH)
    assert [sample for sample, _ in later.steering.history.mixes] == [first * BATCH]

    returned = steered_start(later, [], Saved(0, 2), 2 * BATCH)
    assert [sample for sample, _ in returned.steering.history.mixes] == [2 * BATCH]
