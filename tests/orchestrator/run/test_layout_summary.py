"""The first lines of a run name the settings that take effect."""

import pytest

from orchestrator.config.loading import load
from orchestrator.run.preparation.start_notes import layout_lines


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([], ["2 stages x 2 replicas", "Each participant: tensor parallel 1, data parallel 1, ZeRO 1, fp32.", "dense"]),
        (["local.dtype=bf16", "local.data_parallel=2"], ["data parallel 2, ZeRO 2, bf16."]),
        (["local.dtype=auto"], ["ZeRO 1, fp32 (bf16 and ZeRO 2 on"]),
        (
            ["local.overrides=[{who: stage-1/0, tensor_parallel: 2}]"],
            ["stage-0, stage-1/1: tensor parallel 1", "stage-1/0: tensor parallel 2"],
        ),
        (["codec.name=dense", "model.dtype=bf16"], ["dense (bf16)."]),
        (
            ["layout.stages=3", "codec.overrides=[{who: boundary-1, forward: int4}]"],
            ["dense (fp32) at 0→1; quantized (int4 activations, int8 gradients) at 1→2"],
        ),
        (["layout.max_replicas=4"], ["2 replicas, growing to 8 participants"]),
        (["layout.stages=1"], ["1 stage x", "Codec between stages: none"]),
    ],
)
def test_the_lines_follow_overrides_and_what_bf16_implies(settings, expected):
    config = load(None, ["layout.stages=2", "model.vocab_size=256", *settings])
    text = "\n".join(layout_lines(config))
    assert [part for part in expected if part not in text] == [], text
