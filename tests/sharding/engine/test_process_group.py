"""Which device a rank selects. CUDA and the process group are replaced."""

from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest

from sharding.engine import process_group


@pytest.mark.parametrize(("device", "visible", "local_rank"), [("cuda", 1, 0), ("cuda", 2, 1), ("cpu", 0, 1)])
def test_deepspeed_is_told_the_gpu_that_the_rank_has_selected(
    device: str, visible: int, local_rank: int, tmp_path: Path
) -> None:
    """Ray shows each shard one GPU; a benchmark without Ray sees all."""
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(process_group, "dist", **{"is_initialized.return_value": False}),
        mock.patch("torch.cuda.device_count", return_value=visible),
        mock.patch("torch.cuda.set_device") as select,
    ):
        process_group.join_group(1, 2, str(tmp_path / "store"), device)
        assert (os.environ["RANK"], os.environ["LOCAL_RANK"]) == ("1", str(local_rank))
    assert select.call_args_list == ([mock.call(local_rank)] if device == "cuda" else [])
