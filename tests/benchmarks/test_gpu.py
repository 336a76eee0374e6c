"""`scripts/bench gpu` in its tiny mode, and what it reads from a trace."""

from __future__ import annotations

import gzip
import json

import pytest

from benchmarks.__main__ import main
from benchmarks.gpu import peer_run
from benchmarks.gpu.cases import CASES
from benchmarks.gpu.trace import read_trace
from orchestrator.config.loading import load


def test_kernels_count_by_kind_and_overlapping_time_counts_once(tmp_path):
    kernels = [("nvjet_tst_256x128", 0, 4000), ("cudnn_generated_fort_native_sdpa", 3000, 3000), ("Memset", 3500, 100)]
    kernels += [("triton_poi_fused_0", 8000, 1000), ("void at::native::fill", 9000, 1000)]
    events = [{"cat": "kernel", "name": name, "ts": begin, "dur": length} for name, begin, length in kernels]
    events.append({"cat": "cpu_op", "name": "aten::mm", "ts": 0, "dur": 50_000})
    path = tmp_path / "trace.gz"
    path.write_bytes(gzip.compress(json.dumps({"traceEvents": events}).encode()))
    shares, costliest = read_trace(path).lines(1)
    assert shares == (
        "10 ms: attention 20.0%, matrix products 40.0%, compiled kernels 10.0%, other kernels 10.0%, idle 20.0%"
    )
    assert costliest.split() == ["4.0", "ms", "1", "x", "nvjet_tst_256x128"]


@pytest.mark.parametrize("name", ["1b", "3b", "masks", "stages", "replicas", "1b_fp8", "wide_fp8"])
def test_tessera_and_each_peer_take_the_same_tokens_in_a_step(name, tmp_path):
    case = CASES[name]
    (tmp_path / "ids.npy").touch()
    train = load(overrides=case.settings(tmp_path)).train
    assert train.num_microbatches * train.microbatch_size * train.seq_len == case.step_tokens
    assert all(case.step_rows % peer.rows == 0 for peer in case.peers)


def test_the_wide_model_has_the_same_sizes_for_tessera_and_its_peer(tmp_path):
    case = CASES["wide_fp8"]
    (tmp_path / "ids.npy").touch()
    config = load(overrides=case.settings(tmp_path))
    assert (config.model.hidden_size, config.model.num_layers) == (case.model.hidden_size, case.model.num_layers)
    assert (config.local.dtype, config.model.num_layers) == ("fp8", 6)


def test_a_missing_peer_is_named_by_its_requirement(monkeypatch):
    monkeypatch.setattr(peer_run.importlib.util, "find_spec", lambda name: None if name != "peft" else name)
    torchtitan, _, transformers = (peer_run.missing_packages(peer, CASES["1b"]) for peer in CASES["1b"].peers)
    assert (torchtitan, transformers) == (["torchtitan==0.2.2"], ["transformers", "liger-kernel"])


@pytest.mark.system
@pytest.mark.parametrize(
    "names", [("lora",), pytest.param(("1b", "masks", "config", "mixture", "stages"), marks=pytest.mark.large)]
)
def test_the_tiny_mode_times_whole_runs_beside_transformers(names, tmp_path, capfd, monkeypatch):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "compiled"))
    assert main(["gpu", "--tiny", "--only", *names, "--json", str(tmp_path / "figures.json")]) == 0
    figures = json.loads((tmp_path / "figures.json").read_text())["figures"]
    expected = {f"tokens_per_s_{name}" for name in names}
    expected |= {f"speed_over_transformers_{name}" for name in names if name not in ("masks", "stages")}
    expected |= {f"speed_share_{name}" for name in names if name == "stages"}
    assert set(figures) == expected and all(value > 0 for value in figures.values())
    assert capfd.readouterr().err.count("A profiled step took") >= len(names)
