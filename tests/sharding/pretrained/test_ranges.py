"""Downloads of byte ranges from a server that breaks connections, limits its rate or sends wrong bytes."""

from __future__ import annotations

import dataclasses
import io
import itertools
from types import SimpleNamespace

import pytest
from huggingface_hub import constants, hf_hub_download

from actors.interface.status import Event
from actors.shards import source_weights
from benchmarks.large.shapes import write_model
from benchmarks.testbed.hub import COMMIT, NAME, serving
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.terminal.live_progress import WeightBars
from sharding.config import ModelConfig
from sharding.plan.partition import partition, whole_stage
from sharding.pretrained import retries
from sharding.pretrained.access import check_access, room_for_weights
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.hub import CONFIG, PretrainedError, model_file
from sharding.pretrained.model_tensors import ModelTensors
from sharding.pretrained.stage_tensors import StageBytes, stage_shapes
from tests.worlds.runtime.numpy_model import base_spec

MODEL = ModelConfig(vocab_size=256, num_layers=3, max_positions=64)
MIDDLE = partition(MODEL, 3)[1]


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = write_model(tmp_path_factory.mktemp("model"), MODEL)
    (folder / "tokenizer_config.json").write_text("{}")
    return folder


@pytest.fixture
def model(saved, server):
    pin = WeightFiles.of(str(saved), "").pin()
    return dataclasses.replace(MODEL, pretrained=NAME, revision=COMMIT, pretrained_hash=pin)


@pytest.fixture(autouse=True)
def waits(monkeypatch):
    waited = []
    monkeypatch.setattr(retries, "sleep", waited.append)
    monkeypatch.setattr("huggingface_hub.utils._http.time", SimpleNamespace(sleep=waited.append))
    return waited


def fetch(model, stage=MIDDLE):
    return ModelTensors(model).fetch(stage_shapes(model, stage))


def content(paths):
    tensors = StageBytes(MODEL, MIDDLE, paths)
    tensors.read_into(0, memoryview(found := bytearray(tensors.nbytes)))
    return found


def test_only_the_stage_is_fetched_through_broken_connections_and_then_needs_no_network(model, server, saved):
    shares, expected = itertools.cycle([0.5, 0, 1]), content([saved / SINGLE])
    server.change = lambda body: body[: int(next(shares) * len(body))]
    assert content(fetch(model)) == expected and server.sent_bytes < 1.02 * len(expected)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "HF_HUB_OFFLINE", True)
        assert content(fetch(model)) == expected


def test_only_a_piece_that_is_damaged_on_the_disk_is_fetched_again(model, server):
    (path,) = fetch(model)
    expected, server.sent_bytes = content([path]), 0
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 2)
        file.write(b"wrong")
    assert content(fetch(model)) == expected and 0 < server.sent_bytes < len(expected) / 4


def test_a_completed_file_serves_other_programs_too(model, server, saved):
    fetch(model)
    fetch(model, whole_stage(model))
    with open(hf_hub_download(NAME, SINGLE, revision=COMMIT), "rb") as file:
        assert file.read() == server.files[SINGLE] and server.sent_bytes == file.tell()


def test_timeouts_of_years_do_not_break_a_download(model, server, saved, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 2_000_000_000)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 2_000_000_000)
    assert content(fetch(model, whole_stage(model))) == content([saved / SINGLE])


def test_a_server_without_ranges_sends_the_file_once(model, server, saved):
    server.knows_ranges = False
    assert content(fetch(model)) == content([saved / SINGLE]) and server.downloads == [SINGLE]


def test_another_file_and_one_that_arrives_damaged_are_refused(model, server, saved):
    with pytest.raises(PretrainedError, match="is not the file that the run has started from"):
        fetch(dataclasses.replace(model, pretrained_hash="0" * 32))
    assert not server.sent_bytes
    server.change = lambda body: body[::-1] if len(body) > 50_000 else body
    with pytest.raises(PretrainedError, match="has arrived damaged"):
        fetch(model, whole_stage(model))
    server.change = bytes
    assert content(fetch(model)) == content([saved / SINGLE])


def test_a_rate_limit_is_awaited_and_never_means_that_a_file_is_missing(model, server, saved, waits):
    limited = itertools.cycle([True, False])
    server.is_limited = lambda name: name == SINGLE and next(limited)
    assert WeightFiles.of(NAME, COMMIT).pin() == model.pretrained_hash
    assert content(fetch(model)) == content([saved / SINGLE]) and set(waits) == {7}
    assert model_file(NAME, COMMIT, CONFIG)
    server.is_limited = lambda name: True
    with pytest.raises(PretrainedError, match=r"limits this machine's requests .* HF_TOKEN"):
        model_file(NAME, COMMIT, "tokenizer_config.json")


def test_a_participant_has_a_bar_while_it_downloads_and_quantises(model, monkeypatch):
    monkeypatch.setattr(source_weights, "BAR_S", 0)
    spec = dataclasses.replace(base_spec(3, 1), model=dataclasses.replace(model, lora_rank=2, frozen="int8"))
    bars, console = WeightBars(), PlainConsole(file=io.StringIO(), width=80)

    def show(event):
        bars.take(Event.of(event, 0.0, "Ada"))
        console.print(*bars.lines())

    source_weights.SourceWeights(spec.serving(1), show, lambda: True).prepare()
    assert all(f"Ada {work}  ━" in console.file.getvalue() for work in ("downloads", "quantises")) and not bars.lines()


def test_a_download_server_that_refuses_is_asked_again_and_then_named(model, server, saved):
    with serving(saved) as server.download_server:
        server.download_server.is_forbidden = lambda name: name == SINGLE
        with pytest.raises(PretrainedError, match=r"its download server 127\.0\.0\.1 refuses"):
            fetch(model)
        refusals = itertools.cycle([True, True, False])
        server.download_server.is_forbidden = lambda name: next(refusals)
        assert content(fetch(model)) == content([saved / SINGLE])


def test_a_machine_learns_without_a_download_whether_it_can_get_the_model(model, server, saved):
    assert check_access(model) and SINGLE not in server.downloads
    assert room_for_weights(model, downloads=True) > 0
    assert not check_access(dataclasses.replace(model, pretrained=str(saved)))
    with pytest.raises(PretrainedError, match="is gated"):
        check_access(dataclasses.replace(model, pretrained="owner/gated"))
