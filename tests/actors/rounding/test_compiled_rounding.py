"""Nothing that is wrong with Numba or its cache keeps a participant from rounding."""

import runpy
from unittest import mock

import numba
import numpy as np
import pytest

from actors.rounding import blocks as rounding

KERNEL = """
from sharding.compiled_loops import compiled
@compiled("i8(i8)")
def double(x):
    return 2 * x
"""


@pytest.mark.slow
@pytest.mark.parametrize(("pattern", "kept_bytes"), [("*.nbi", 0), ("*.nbi", 40), ("*.nbc", 0), ("*.nbc", 300)])
def test_a_cut_file_of_the_cache_is_replaced(pattern, kept_bytes, tmp_path, monkeypatch):
    rounding.kernels()
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path))
    (tmp_path / "kernel.py").write_text(KERNEL)

    def start():
        return runpy.run_path(str(tmp_path / "kernel.py"), run_name=__name__)["double"]

    start()
    (file,) = tmp_path.rglob(pattern)
    file.write_bytes(file.read_bytes()[:kept_bytes])
    assert start()(21) == 42
    assert start().stats.cache_hits


def test_numpy_rounds_where_numba_fails(monkeypatch, request):
    failing = mock.Mock(side_effect=ImportError("Numba needs an older NumPy"))
    monkeypatch.setattr(rounding, "kernels", failing)
    rounding.why_not_compiled.cache_clear()
    request.addfinalizer(rounding.why_not_compiled.cache_clear)
    x = np.random.default_rng(0).standard_normal((16, 64), np.float32)
    data = rounding.encode(x, 8, 0, compiled=True)
    restored = np.empty_like(x)
    rounding.decode(data, 8, restored, compiled=True)
    np.testing.assert_allclose(restored, x, atol=0.1)
    assert "older NumPy" in rounding.why_not_compiled() and failing.call_count == 1
