"""Nothing in a MeshActor wakes the threads of BLAS. They spin after a call, which makes an average 4 times as slow.

Other tests run with one BLAS thread, and would not notice. Use `sum_of_squares`, `vector_norm` or `np.einsum`.
"""

import ast
import os
import re
import subprocess
import sys

import pytest

from tests.shape.modules import ROOT, load

CALLS = "dot|vdot|inner|vecdot|matmul|matvec|vecmat|tensordot|linalg|cov|corrcoef|convolve|correlate|polyfit"
SUSPECT = re.compile(rf"\S @=? \S|optimize=|scipy|(\.|import .*)({CALLS})\b")
"""Only files with a match are parsed."""
IN_MESH_ACTORS = (
    "actors.",
    "checkpoint.",
    "orchestrator.conversations.",
    "orchestrator.data.",
    "orchestrator.preference_pairs.",
    "orchestrator.telemetry.",
    "sharding.",
)
"""A MeshActor also reads tokens and may write the report. It imports no module that imports torch."""
ONLY_IN_SHARDS = {"actors.shards.recompute", "sharding.pretrained.new_tokens"}


def blas_calls(tree):
    """Yield the expressions that NumPy or SciPy may hand to BLAS."""
    for node in ast.walk(tree):
        match node:
            case ast.BinOp(op=ast.MatMult()) | ast.AugAssign(op=ast.MatMult()) | ast.keyword(arg="optimize"):
                yield ast.unparse(node)
            case ast.Call(func=ast.Attribute(attr="dot")):
                yield ast.unparse(node)
            case ast.Attribute(value=ast.Name("np" | "numpy"), attr=name) if re.fullmatch(CALLS, name):
                yield ast.unparse(node)
            case ast.Import() | ast.ImportFrom() if re.search(r"scipy|numpy.*\b(linalg|dot)\b", ast.unparse(node)):
                yield ast.unparse(node)


def test_a_mesh_actor_calls_blas_only_for_short_rows():
    found = {}
    for name, module in load().items():
        if not name.startswith(IN_MESH_ACTORS) or name in ONLY_IN_SHARDS or not SUSPECT.search(module.text):
            continue
        if "torch" not in module.imports(top_level=True) and (calls := list(blas_calls(module.tree))):
            found[name] = calls
    assert found == {"actors.steps.shared.arrays": ["np.matmul"]}


COUNT_WAKE_UPS = """
import os, threading
import numpy as np
from actors.steps.shared.arrays import CHUNK, squares_by_rows, sum_of_squares

def wake_ups():
    '''Wait until all other threads sleep, and return how often they have gone to sleep.'''
    others = set(os.listdir("/proc/self/task")) - {str(threading.get_native_id())}
    while True:
        texts = [open(f"/proc/self/task/{task}/status").read() for task in others]
        if all("State:\\tS" in text for text in texts):
            return sum(int(text.split("\\nvoluntary_ctxt_switches:")[1].split()[0]) for text in texts)

values = np.ones(CHUNK + 5000, np.float32)
for _ in range(3):  # on a busy machine, threads that seem asleep may still be starting
    before = wake_ups()
    sum_of_squares(values), squares_by_rows(values)
    if (ours := wake_ups()) == before:
        break
np.dot(values.astype(float), values.astype(float))
print(ours - before, wake_ups() - ours)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_short_rows_wake_no_thread_where_a_long_one_does():
    threads = {"OMP_NUM_THREADS": "8", "OPENBLAS_NUM_THREADS": "8"}
    command = [sys.executable, "-c", COUNT_WAKE_UPS]
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | threads, timeout=120)
    by_short_rows, by_long_row = map(int, output.split())
    assert by_short_rows == 0
    if not by_long_row:
        pytest.skip("this BLAS has no threads to wake")


@pytest.mark.parametrize(
    "source",
    [
        "np.dot(a, a)",
        "a.dot(a)",
        "a @ b",
        "a @= b",
        "np.linalg.norm(a)",
        "np.einsum('i,i', a, a, optimize=True)",
        "from numpy.linalg import norm",
        "import scipy",
    ],
)
def test_each_way_to_call_it_is_noticed(source):
    assert SUSPECT.search(source) and list(blas_calls(ast.parse(source)))
