"""Values that are not finite, with the real engine and each codec. `two_ranks_worker` does the same with two ranks."""

from __future__ import annotations

import pytest

from sharding.config import DENSE, CodecConfig
from tests.sharding.support.engines import one_rank
from tests.sharding.support.glitches import check_glitches

__all__ = ["one_rank"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
CODECS = {
    "dense": DENSE,
    "quantized": CodecConfig("quantized", forward="int4"),
    "transform": CodecConfig("transform"),
    "all channels": CodecConfig("transform", ratio=4),
}


@pytest.mark.parametrize("codec", CODECS)
def test_a_value_that_is_not_finite_is_found_and_leaves_no_trace(codec: str) -> None:
    check_glitches(CODECS[codec])
