"""A twin admits what has crossed the two boundaries of its stage, with the shapes that it had there."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from actors.messaging.tensor_admission import TensorAdmission
from actors.steps.checks.messages import CheckOrder, Recorded
from actors.steps.shared.setup import ConsensusConfig
from tests.actors.messaging.admitting import ACTIVATION, NOW, ROUTE, STAGES, TOKENS, admission, fits, spec_of, vector


def twin(stage: int) -> TensorAdmission:
    return TensorAdmission(replace(spec_of(stage), consensus=ConsensusConfig(check_share=0.1)), STAGES.get)


def recorded(stage: int, boundary: int, is_gradient: bool) -> Recorded:
    return Recorded(NOW, CheckOrder(NOW, 3, ROUTE, stage, "after", "twin", bytes(16)), boundary, is_gradient)


def test_records_have_the_shapes_of_their_boundary() -> None:
    admitted = {
        (stage, boundary, is_gradient)
        for stage in range(3)
        for boundary in range(-2, 4)
        for is_gradient in (False, True)
        for specs in ([ACTIVATION], [ACTIVATION, TOKENS], [TOKENS, TOKENS], [vector(4)])
        if fits(twin(stage), "after", recorded(stage, boundary, is_gradient), *specs)
    }
    between = {(stage, boundary, way) for boundary in (0, 1) for stage in (boundary, boundary + 1) for way in (0, 1)}
    assert admitted == {(0, -1, False), *between}
    assert not fits(twin(1), "after", recorded(1, 1, True), ACTIVATION, TOKENS)
    assert not fits(admission(), "after", recorded(1, 1, True), ACTIVATION), "this run checks nothing"


def test_token_ids_outside_the_vocabulary_reach_no_twin() -> None:
    ids = np.full((2, 8), 1 << 30, np.int32)
    assert "outside the vocabulary" in twin(0).wrong_values(recorded(0, -1, False), (ids, ids))
