"""`tessera.testing` trains a user's config in this process, in virtual time."""

from __future__ import annotations

import gc
import json
import os
import random
import re
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import tessera
from checkpoint.format.names import CheckpointId
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.testing.shards import SimulatedShards
from tessera import ConfigError, RunError, StopRun, registry
from tessera.checkpoint_news import CheckpointNews
from tessera.testing import reference, simulate

ROOT = Path(__file__).parents[2]
TINY = {
    "model": {"hidden_size": 16, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 16},
    "layout": {"stages": 2, "replicas": 2},
    "train": {"steps": 8, "seq_len": 8, "num_microbatches": 4, "microbatch_size": 1, "validation_microbatches": 1},
    "data": {"source": "part:sums", "tokenizer": "bytes", "cache": "cache"},
}
ROUNDS = {"averaging.interval": 4, "averaging.growth": 0, "train.steps": 12}


@pytest.fixture(autouse=True)
def _own_folder_and_parts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(registry, "_parts", {})
    tessera.register("source", "sums", lambda: (f"{a} + {b} = {a + b}" for a in range(40) for b in range(40)))


class Events(tessera.Callback):
    def __init__(self):
        self.seen = []

    def on_event(self, event):
        self.seen.append(event)

    def of(self, kind):
        return [event for event in self.seen if event.kind == kind]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        ("kill stage-1/0 at step 2 backward", "restart"),
        ("kill leader 5s at second 3", "restart"),
        ("kill stage-0/1 shard at step 2", "fault"),
        ("freeze stage-0/0 30s at step 2 averaging", "lost"),
        ("partition stage-1/1 30s at step 2", "lost"),
        ("one-way stage-1/1 30s at second 2", "lost"),
        ("slow stage-1 x4 10s at step 1", "fault"),
        ("lie stage-1/0 nan at step 2", "not-finite"),
        ("join at step 1", "joined"),
        ("leave stage-0/1 at step 2", "left"),
        ("remove stage-0/1 at second 1", "removed"),
    ],
)
def test_a_fault_happens_and_changes_no_loss(fault, kind):
    events = Events()
    result = simulate(TINY, faults=[fault], callbacks=events)
    assert result.outcome == "finished" and events.of(kind), {event.kind for event in events.seen}
    assert result.losses == pytest.approx(reference(TINY).losses, rel=1e-5)


@pytest.mark.slow
def test_a_liar_is_excluded():
    events = Events()
    simulate(TINY, {"consensus.liars": 1}, faults="lie stage-1/0 gradient at step 2", callbacks=events)
    assert events.of("excluded")


@pytest.mark.slow
def test_local_steps_equal_the_reference_on_their_routes_and_a_seed_repeats_them():
    """A round with a loss is repeated only approximately, so the kill comes in the last one."""
    first, again, other = (simulate(TINY, ROUNDS, faults="kill stage-0/0 at step 9", seed=seed) for seed in (1, 1, 2))
    assert first.steps == again.steps and first.steps != other.steps
    assert len({first.folder, again.folder, other.folder}) == 3
    expected = reference(TINY, ROUNDS, routes=first).losses
    assert first.losses[:8] == pytest.approx(expected[:8], rel=1e-5)
    assert first.losses == pytest.approx(expected, rel=0.02)


@pytest.mark.slow
def test_a_stopped_run_is_continued_by_the_same_call_and_exported():
    def stop(step):
        if step.number == 3:
            raise StopRun

    kept = {"checkpoint.url": "kept"}
    first = simulate(TINY, kept, callbacks=stop)
    second = simulate(TINY, kept)
    assert (first.outcome, second.outcome) == ("stopped", "finished") and second.steps[0].number > 3
    assert first.losses + second.losses == pytest.approx(reference(TINY).losses, rel=1e-5)
    assert (tessera.export(second, "model") / "model.safetensors").exists()


@pytest.mark.slow
def test_a_resume_passes_over_a_damaged_checkpoint():
    first = simulate(TINY, {"checkpoint.url": "saved", "checkpoint.interval": 4})
    for file in max(path for path in Path(first.checkpoint).iterdir() if any(path.rglob("*.distcp"))).rglob("*.distcp"):
        file.write_bytes(bytes(file.stat().st_size))
    second = simulate(TINY, {"checkpoint.resume": first.checkpoint, "train.steps": 10})
    assert [step.number for step in second.steps] == list(range(5, 11))


@pytest.mark.slow
def test_the_shipped_open_config_repeats_through_a_kill_and_resumes_from_its_sealed_checkpoint(monkeypatch):
    """It has flowing rounds, holders, checked work and a codec that learns."""
    config = ROOT / "cluster_configs" / "runs" / "open_small.yaml"
    small = {f"{name}.{key}": value for name, section in TINY.items() for key, value in section.items()}
    small |= {"model.hidden_size": 32, "train.steps": 16, "checkpoint.interval": 8, "consensus.check_share": 0.2}
    story = {"faults": ["kill stage-0/1 at step 10", "join at step 2"], "links": {"up_mbps": 50, "delay_ms": 20}}
    again = simulate(config, small, **story)
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("another user").absolute()))  # who has other keys
    first = simulate(config, small, **story)
    assert first.steps == again.steps and first.losses[-1] < first.losses[0]
    second = simulate(config, small | {"checkpoint.resume": first.checkpoint, "train.steps": 24})
    assert second.steps[0].number == first.steps[-1].number + 1 and second.validation_loss < first.validation_loss
    assert (tessera.export(second, "model") / "model.safetensors").exists()


@pytest.mark.slow
def test_links_and_speeds_take_their_time():
    def seconds(**links):
        return simulate(TINY, {"train.steps": 2}, links=links).steps[-1].seconds

    fast = seconds()
    assert seconds(delay_ms=1000) > fast + 2  # there and back
    assert seconds(tokens_per_s=1) > 2 * 8 * 0.7  # two microbatches of 8 tokens for each replica
    for rate in ("up_mbps", "down_mbps"):
        assert seconds(**{rate: 0.02}) > 256 * 16 * 4 * 8 / 20_000  # the embedding's gradient alone
    assert seconds(sites=[{"who": ["stage-0", "stage-1"], "up_mbps": 0.02}]) < fast + 1  # nothing leaves the site
    assert seconds(sites=[{"who": "stage-0/0", "down_mbps": 0.02}]) > 256 * 16 * 4 * 8 / 20_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "sentence"),
    [
        (["remove stage-0/0 at step 2", "remove stage-1/0 at step 2"], "cannot go on after step 2"),
        (["kill stage-0/0 at second 9000"], "ended before .* kill stage-0/0 at second 9000"),
        (["join at second 9000"], "ended before .* join at second 9000"),
    ],
)
def test_a_lost_quorum_and_a_fault_that_never_happens_fail_the_run(faults, sentence):
    with pytest.raises(RunError, match=sentence) as raised:
        simulate(TINY, {"train.steps": 4}, faults=faults)
    result = raised.value.result
    assert result.outcome == result.report["totals"]["outcome"] == "failed" and result.steps


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ({"faults": ["kill driver at step 2"]}, "cannot harm the driver"),
        ({"faults": ["kill stage-2/0 at step 2"]}, "there is no participant stage-2/0"),
        ({"faults": ["kill stage-1/0 at step 8"]}, "the steps 0 to 7"),
        ({"faults": ["explode"]}, "is not a fault"),
        ({"faults": ["leave at step 2"]}, "name one participant"),
        ({"faults": [4]}, "A fault is a sentence"),
        ({"links": {"up_mbs": 1}}, "up_mbps"),
        ({"links": {"sites": [{"who": "stage-9"}]}}, "none of the run's first participants"),
        ({"links": {"sites": [{"who": "stage-0"}, {"who": ["stage-0/0"]}]}}, "already in another site"),
        ({"links": {"sites": [{"who": "stage-0", "up_mbps": -1}]}}, "from 0 on"),
        ({"links": {"sites": {"who": "stage-0"}}}, "Sites are a list"),
        ({"links": 20}, "Links are settings"),
        ({"seed": "1"}, "The seed is an integer"),
        ({"overrides": {"local.tensor_parallel": 3}}, "cannot share 2 query heads"),
        ({"overrides": {"limits.compute_share": 0.5}}, "leave out limits.compute_share"),
        ({"overrides": {"model.block": "missing"}}, "'missing' is not on this machine"),
    ],
)
def test_what_cannot_be_played_is_refused_before_anything_is_written(arguments, sentence):
    with pytest.raises(ConfigError, match=sentence):
        simulate(TINY, **arguments)
    assert not Path("outputs").exists()


@pytest.mark.slow
@pytest.mark.parametrize("train", [simulate, reference])
@pytest.mark.parametrize("error", [ValueError("my bug"), pytest.fail.Exception("my bug"), KeyboardInterrupt()])
def test_an_exception_of_a_block_reaches_the_test_with_its_traceback(train, error):
    steps = []

    @tessera.register("block", "fragile")
    class Fragile(nn.Linear):
        def __init__(self, model):
            super().__init__(model.hidden_size, model.hidden_size)

        def forward(self, x):
            if len(steps) >= 2:  # the test's own list: a part is not copied
                raise error
            return super().forward(x)

    with pytest.raises(type(error)) as raised:
        train(TINY, {"model.block": "fragile"}, callbacks=steps.append)
    if not isinstance(error, KeyboardInterrupt):
        assert raised.value is error and traceback.extract_tb(error.__traceback__)[-1].name == "forward"
    assert train(TINY, {"train.steps": 1}).outcome == "finished"


@pytest.mark.slow
def test_the_process_is_left_as_it_was():
    def state():
        generators = random.getstate(), np.random.get_state()[1].tobytes(), torch.get_rng_state().tolist()
        threads = set(threading.enumerate()), torch.get_num_threads(), gc.get_threshold()
        return dict(os.environ), list(sys.path), generators, threads, dist.is_initialized(), sys.excepthook

    before = state()
    simulate(TINY, {"checkpoint.url": "saved", "local.threads": 3}, faults="kill stage-0/0 at step 1")
    reference(TINY)
    assert state() == before


@pytest.mark.slow
def test_the_manuals_test_of_a_kill_works_as_typed_without_ray():
    page = (ROOT / "docs" / "api.md").read_text()
    code = re.search(r"## Testing\n.*?```python\n(.*?)```", page, re.DOTALL)[1]
    assert len(code.splitlines()) <= 15
    Path("test_page.py").write_text(code)
    Path("conftest.py").write_text("import sys\nsys.modules['ray'] = None\n")
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "--basetemp=temporary", "test_page.py"]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"PYTHONPATH": str(ROOT)})
    assert done.returncode == 0, done.stdout
    events = [json.loads(line) for line in next(Path().rglob("outputs/test/events.jsonl")).read_text().splitlines()]
    assert "restart" in {event["kind"] for event in events}


@pytest.mark.slow
def test_the_variables_of_mpirun_change_no_loss_and_come_back(monkeypatch):
    config = TINY | {"train": TINY["train"] | {"steps": 2}}
    plain = simulate(config).losses
    monkeypatch.setenv("OMPI_COMM_WORLD_LOCAL_RANK", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "absent0")
    assert simulate(config).losses == plain
    assert os.environ["GLOO_SOCKET_IFNAME"] == "absent0"


@pytest.mark.slow
def test_a_config_with_several_ranks_trains_on_one_and_says_so():
    local = {"tensor_parallel": 2, "zero_stage": 3, "overrides": [{"who": "stage-1", "data_parallel": 2}]}
    real = {"local": local | {"tensor_shares": [2, 1]}, "train.microbatch_size": 2, "train.steps": 3}
    with pytest.warns(UserWarning, match="becomes 1, because tessera.testing computes on one rank") as warned:
        result = simulate(TINY, real)
    assert [str(one.message).split()[0] for one in warned] == [
        "local.tensor_parallel=2",
        "local.overrides[0].data_parallel=2",
    ]
    assert sum("one rank" in event["detail"] for event in result.report["events"]) == 2
    assert result.losses == pytest.approx(reference(TINY, real).losses, rel=1e-5)


@pytest.mark.slow
def test_a_callback_gets_each_checkpoint_once_after_its_step_and_can_open_it():
    """The kill leaves the checkpoint of step 3 unfinished."""
    heard = []

    class Opening(tessera.Callback):
        def on_step(self, step):
            heard.append(step.number)

        def on_checkpoint(self, checkpoint):
            assert open_saved_model(checkpoint.path).manifest.id.commit == checkpoint.step in heard
            heard.append(checkpoint)

    saving = {"checkpoint.url": "kept", "checkpoint.interval": 3}
    result = simulate(TINY, saving, faults="kill stage-1/0 at step 4", callbacks=Opening())
    checkpoints = [one for one in heard if isinstance(one, tessera.Checkpoint)]
    assert [(one.step, one.store) for one in checkpoints] == [(step, result.checkpoint) for step in (6, 8)]
    assert Path(result.checkpoint, CheckpointId(0, 3).folder).exists()
    unreported = CheckpointNews(result.checkpoint)
    unreported.find_unreported(result.run_id, 1, has_ended=False)
    assert list(unreported.due(8)) == checkpoints


def test_a_checkpoint_on_the_nodes_is_told_only_when_it_has_reached_the_drivers_folder(tmp_path):
    news = CheckpointNews(str(tmp_path))
    skipped, copied = CheckpointId(0, 2), CheckpointId(0, 4)
    for id in (skipped, copied):
        news.completed(id.folder)
    (tmp_path / copied.folder).mkdir()
    assert not list(news.due(9))
    (tmp_path / copied.manifest).touch()
    assert not list(news.due(3))
    assert [one.path for one in news.due(4)] == [str(tmp_path / copied.folder)]
    news.completed(copied.folder)  # a second writer reports it
    assert not list(news.due(9))


@pytest.mark.slow
def test_the_copies_for_a_checkpoint_take_the_memory_of_their_values_at_any_depth(monkeypatch):
    drawn = SimulatedShards._drawn
    shares = []

    def counted(shards, operation):
        inventory, tensors = drawn(shards, operation)
        copies = list(tensors)
        held = sum(values.untyped_storage().nbytes() for _, values in copies)
        shares.append(held / sum(values.nbytes for _, values in copies))
        return inventory, iter(copies)

    monkeypatch.setattr(SimulatedShards, "_drawn", counted)
    for layers in (2, 8):
        simulate(TINY, [f"model.num_layers={layers}", f"checkpoint.url=saved-{layers}", "train.steps=1"])
    assert len(shares) >= 2 and set(shares) == {1}
