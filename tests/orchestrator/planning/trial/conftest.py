import runpy
from pathlib import Path

import pytest

from tests.api.conftest import register as register

EXAMPLES = {
    ("codec", "topk"): ("topk_codec.py", "TopK"),
    ("codec", "projection"): ("learned_projection.py", "LearnedProjection"),
    ("optimizer", "soap"): ("soap.py", "Soap"),
    ("outer_optimizer", "outer_adam"): ("outer_adam.py", "OuterAdam"),
}


@pytest.fixture
def examples(register):
    for (kind, name), (file, member) in EXAMPLES.items():
        register(kind, name, runpy.run_path(str(Path(__file__).parents[4] / "examples" / file))[member])
