"""Real engines in a run with holders: what they keep in memory, and how little they write."""

import shutil
import threading
from pathlib import Path

import numpy as np
import pytest
import torch

from actors.interface.role import spares_disks
from actors.rounding import blocks as rounding
from actors.rounding.rounded_format import RoundedFormat
from actors.shards.shard import Shard
from actors.shards.storage import live_tensors
from actors.shards.storage.part_saver import _with_empty_averages, saved_inventory
from actors.shards.storage.state_saver import snapshot_folder, store_round
from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import decoded
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.shared import effects, events
from checkpoint.states import snapshot_folder as folders
from checkpoint.states.shared_state import LiveState, ProvidedState
from checkpoint.states.state_file import open_state
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import participant_spec
from sharding.codecs.gradient_layout import GradientLayout, gradient_layout
from sharding.compression.prediction import Prediction
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.optimizers import outer
from sharding.optimizers.host_kernels import host_kernels
from sharding.sections import Sections
from tests.sharding.support.engines import one_rank

__all__ = ["one_rank"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
TINY = "vocab_size=16 separator_id=0 hidden_size=16 intermediate_size=16 num_heads=2 num_kv_heads=1 num_layers=2"
FIXTURE = Path(__file__).parents[2] / "releases" / "stored_rounds"
IDS = np.arange(1, 13, dtype=np.int32).reshape(2, 6)


class Member:
    def __init__(self, folder, *settings, is_holder=False):
        config = load("cluster_configs/runs/open_small.yaml", [*(f"model.{one}" for one in TINY.split()), *settings])
        self.spec = participant_spec(config, "ada", 0, 2 * is_holder, str(folder))
        own = EngineSpec(
            **Sections.taken_from(self.spec),
            stage=self.spec.stage,
            rarely_steps=is_holder,
            shares_state=spares_disks(self.spec),
        )
        self.engine = StageEngine(own)
        self.shard = Shard(self.spec, 0, self.engine)
        self.snapshots = snapshot_folder(self.spec)

    def do(self, operation):
        return self.shard.execute(operation) or self.shard.finish(operation)

    def part(self, step):
        codecs = self.engine._codecs
        gradient = codecs.after.backward.encode(torch.arange(192.0).sin().view(2, 6, 16), codecs.known(IDS))
        for index in range(3):
            self.engine.forward((step, index), IDS, True, IDS)
        self.graphs = self.engine._work.with_graphs
        for index in range(3):
            self.engine.backward((step, index), gradient)
        return self.engine.export_round(step, 1)

    def commit(self, step, part):
        format_ = RoundedFormat(gradient_layout(self.spec.model, self.spec.stage, self.spec.codec), 4, 3)
        codes = tuple(format_.encode(chunk, part[format_.span(chunk)], step) for chunk in range(format_.count))
        self.do(effects.ApplyUpdate(step, decoded(format_, codes), 1.0))
        applied = effects.AppliedRound((0, step), codes, format_.length, 3, True)
        store_round(self.snapshots, effects.SaveSnapshot(0, step + 1, applied))

    def state(self):
        return [values.numpy().tobytes() for _, values in self.engine.named_state()]


def after_rounds(folder, rounds):
    home = Member(folder / "home")
    holder = Member(folder / "holder", is_holder=True)
    holder.do(effects.SaveSnapshot(0, 0))
    for step in range(rounds):
        part = home.part(step)
        assert not holder.engine.export_round(step, 1).any()
        for member in (home, holder):
            member.commit(step, part)
    return home, holder


def test_a_holder_keeps_only_the_common_state_and_can_still_judge_and_stand_in(tmp_path):
    home, holder = after_rounds(tmp_path, 2)
    engine = holder.engine
    results = [member.engine.checks.recompute(2, (IDS,), IDS, None)[0] for member in (home, holder)]
    np.testing.assert_equal(*results)
    assert all(engine.shared_state.offset_of(weights) is not None for weights in engine._parameters.values())
    assert not engine._updates.matrices._momenta and not any(engine._updates.optimizer.optimizer.state.values())
    home.engine.forget_moments()
    np.testing.assert_array_equal(home.part(2), holder.part(2))
    assert home.state() == holder.state()


def test_microbatches_without_room_repeat_their_forward_pass_for_the_same_result(tmp_path):
    members = [Member(tmp_path, f"local.kept_microbatches={kept}") for kept in (0, 1)]
    np.testing.assert_array_equal(*(member.part(0) for member in members))
    assert [member.graphs for member in members] == [3, 1]


def test_a_state_is_provided_from_memory_with_the_bytes_of_its_file_also_during_inner_steps(tmp_path):
    home, holder = after_rounds(tmp_path, 1)
    live = LiveState(home.do(effects.ExportState(1, is_live=True)).in_memory)
    home.part(1)
    file = ProvidedState(Path(holder.do(effects.ExportState(1, timeline=0)).path), keeps_name=True)
    assert live.hashes == file.hashes and not list((tmp_path / "home").rglob("*.state"))
    assert all(live.read(block).tobytes() == file.read(block).tobytes() for block in range(len(file.hashes)))
    assert len(holder.snapshots.files_of(0, 1)) == 1


def test_stored_rounds_bring_back_the_last_commit_and_damage_costs_only_what_follows_it(tmp_path, monkeypatch):
    home, holder = after_rounds(tmp_path, 5)
    assert holder.snapshots.saved() == {(0, 3), (0, 4), (0, 5)}
    rebooted = Member(tmp_path / "holder", is_holder=True)
    assert rebooted.do(effects.LoadSnapshot(0, 5)) == events.StateRestored(5, home.engine.parameter_hash())
    assert rebooted.state() == home.state()
    monkeypatch.setattr(folders, "MAX_ROUNDS", 5)
    assert holder.snapshots.has_room_after((0, 4)) and not holder.snapshots.has_room_after((0, 5))
    third = holder.snapshots.files_of(0, 5)[3]
    third.write_bytes(b"damage" + third.read_bytes()[6:])
    assert "does not match its hash" in rebooted.do(effects.LoadSnapshot(0, 5)).reason
    assert max(holder.snapshots.saved()) == (0, 2)
    holder.do(effects.SaveSnapshot(0, 5))
    for step in (5, 6, 7):
        holder.commit(step, np.zeros(holder.engine.gradient_length, np.float32))
    assert len(list(third.parent.iterdir())) == 4


def test_rounds_of_format_1_give_the_parameters_that_they_gave_when_they_were_stored(tmp_path):
    holder = Member(tmp_path, is_holder=True)
    shutil.copytree(FIXTURE, holder.spec.states_folder)
    assert holder.do(effects.LoadSnapshot(0, 2)).parameter_hash in (FIXTURE / "README.md").read_text()


def test_moments_that_holders_have_left_out_are_unknown_and_not_zero(tmp_path):
    home, holder = after_rounds(tmp_path, 1)
    saved = saved_inventory(holder.engine.checkpoint_state, averages=True, moments=False)
    assert tuple(saved) == holder.engine.state_inventory()
    state = home.engine.checkpoint_state
    reader = open_state(Path(holder.do(effects.ExportState(1)).path))
    state.load_named_state(_with_empty_averages(reader, state.state_inventory()))
    np.testing.assert_array_equal(home.part(1), holder.part(1))


def test_the_rest_of_a_slow_write_waits_on_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(live_tensors, "COPIED_AT_ONCE", 16)
    values = torch.arange(12.0).view(3, 4)
    tensors = live_tensors.LiveTensors(enumerate(values), threading.Lock())
    tensors.detach(folder=tmp_path)
    values.zero_()
    assert torch.cat([row for _, row in tensors]).tolist() == list(range(12))


def test_the_kernels_for_sixteen_blocks_have_the_bits_of_those_for_any_number(monkeypatch):
    generator = np.random.default_rng(0)
    x = generator.standard_normal((rounding.GROUP + 32, 64), np.float32)
    x *= np.logspace(-44, 37, len(x), dtype=np.float32)[:, None]
    x[:4] = np.float32([[0], [1], [0], [1]])
    x[2:4, 7] = np.nan, np.inf
    garbage = np.frombuffer(generator.bytes(rounding.encoded_size(len(x), 4)), np.uint8)

    def results():
        out = np.empty_like(x)
        rounding.decode(garbage, 4, out, compiled=True)
        return rounding.encode(x, 4, 0, compiled=True).tobytes(), out.tobytes()

    in_lanes = results()
    monkeypatch.setattr(rounding, "_fits_lanes", lambda blocks, bits: False)
    assert results() == in_lanes and not rounding.why_not_compiled()
    wide = x[1000:1100].reshape(-1)
    assert rounding.compiled_squares(wide) == pytest.approx(np.square(wide, dtype=np.float64).sum(), rel=1e-12)


@pytest.mark.parametrize("size", [1.0, 1e36, np.inf])
def test_a_large_stage_decodes_sums_in_place_and_still_names_who_has_spoilt_one(size):
    format_ = RoundedFormat(GradientLayout(((1, 4096), (1, 70)), sums=5), 4, 3)
    format_.is_compiled = True
    values = np.random.default_rng(0).standard_normal(format_.length, np.float32)
    reduce = AllReduce("abc", "a", values.copy(), in_place=True, format_=format_)
    for chunk in (chunk for chunk in range(format_.count) if reduce.owner(chunk) != "a"):
        span = format_.span(chunk)
        sent = format_.encode(chunk, values[span] * np.float32(size), 0)
        reduce.receive(reduce.owner(chunk), AllReducePhase.GATHER, chunk, sent)
        assert reduce.average[span].tobytes() == format_.values(chunk, sent).tobytes()
        assert reduce.spoilt_by == (reduce.owner(chunk) if size == np.inf else "")


def test_the_compiled_outer_step_has_numpys_bits(monkeypatch):
    values = np.random.default_rng(0).standard_normal((3, 70_001)) * np.logspace(-44, 4, 70_001)

    def stepped():
        tensors = torch.tensor(values, dtype=torch.float32)
        outer.outer_step(*tensors, 0.7, 0.9)
        return tensors.numpy().tobytes()

    plain = stepped()
    monkeypatch.setattr(outer, "COMPILED_FROM", 1)
    assert stepped() == plain and host_kernels(torch.empty(0)) is not None


def test_a_holder_commits_before_its_codec_has_learned_and_then_has_the_state_of_a_home(tmp_path, monkeypatch):
    home = Member(tmp_path / "home")
    holder = Member(tmp_path / "holder", is_holder=True)
    part = home.part(0)
    home.commit(0, part)
    may_learn = threading.Event()
    learned = []
    learn = Prediction._learn
    monkeypatch.setattr(Prediction, "_learn", lambda *given: learned.append((may_learn.wait(60), learn(*given))))
    holder.commit(0, part)
    holder.engine.state_inventory()
    assert holder.engine.parameter_hash() == home.engine.parameter_hash() and not learned
    may_learn.set()
    assert holder.state() == home.state() and learned


@pytest.mark.parametrize("bits", [2, 4, 8])
def test_compiled_rounding_decodes_any_bytes_to_numpys_bits_and_rounds_as_well(bits):
    generator = np.random.default_rng(0)
    x = generator.standard_normal((rounding.GROUP + 71, 64), np.float32)
    x[:5] *= np.float32([[0], [1e30], [1e-25], [1], [1]])
    x[3:5, 7] = np.nan, np.inf

    def restored(data, compiled):
        out = np.empty_like(x)
        rounding.decode(np.frombuffer(data, np.uint8), bits, out, compiled=compiled)
        return out

    plain, fast = (rounding.encode(x, bits, 0, compiled=compiled).tobytes() for compiled in (False, True))
    for data in (fast, generator.bytes(len(fast))):
        assert np.nan_to_num(restored(data, True)).tobytes() == np.nan_to_num(restored(data, False)).tobytes()
    found = restored(fast, True)
    assert not found[0].any() and not np.isfinite(found[3:5]).any()
    np.testing.assert_allclose(found[1:3], restored(plain, False)[1:3], rtol=1e-2)
    assert np.std(found[5:] - x[5:]) == pytest.approx(np.std(restored(plain, False)[5:] - x[5:]), rel=0.01)
