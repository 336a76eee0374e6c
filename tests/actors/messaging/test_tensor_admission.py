"""Messages with tensors are admitted by the sender's stage, the step and the index of the microbatch."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.messaging.tensor_admission import TensorAdmission
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.timeline import step_id
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared.shard_jobs import Purpose
from actors.transport.wire.values import TensorSpec
from tests.actors.messaging.admitting import (
    ACTIVATION,
    NOW,
    ROUTE,
    STAGES,
    TOKENS,
    TRAIN,
    VALIDATE,
    admission,
    backward,
    fits,
    forward,
    slice_,
    spec_of,
    vector,
)


@pytest.mark.parametrize(
    ("mine", "message_stage", "sender", "expected"),
    [
        (1, 1, "before", True),
        (1, 1, "mate", False),
        (1, 1, "after", False),
        (1, 0, "before", False),
        (1, 2, "before", False),
        (1, 2, "mate", False),
        (2, 2, "mate", True),
        (2, 2, "before", False),
        (0, 0, "mate", True),  # token ids come from any origin
        (0, 0, "after", True),
        (0, 1, "mate", False),
        (1, 1, "stranger", False),
        (0, 0, "stranger", False),
    ],
)
def test_an_activation_comes_from_the_stage_before(mine: int, message_stage: int, sender: str, expected: bool) -> None:
    tensor = TOKENS if mine == 0 else ACTIVATION
    assert fits(admission(mine), sender, forward(stage=message_stage), tensor) is expected


@pytest.mark.parametrize(
    ("mine", "message_stage", "sender", "expected"),
    [
        (1, 1, "after", True),
        (1, 1, "before", False),
        (1, 1, "mate", False),
        (1, 0, "after", False),
        (1, 2, "after", False),
        (0, 0, "mate", True),
        (0, 0, "after", False),
        (2, 2, "after", False),  # no one serves a stage after the last one
        (1, 1, "stranger", False),
    ],
)
def test_a_gradient_comes_from_the_stage_after(mine: int, message_stage: int, sender: str, expected: bool) -> None:
    assert fits(admission(mine), sender, backward(stage=message_stage), ACTIVATION) is expected


@pytest.mark.parametrize("message", [slice_(), StateChunk(TransferKind.AVERAGE, 3, 0)], ids=["slice", "chunk"])
@pytest.mark.parametrize(("sender", "expected"), [("mate", True), ("before", False), ("after", False), ("who", False)])
def test_vectors_of_a_stage_come_from_its_replicas(
    message: GradientSlice | StateChunk, sender: str, expected: bool
) -> None:
    assert fits(admission(), sender, message, vector(10)) is expected


@pytest.mark.parametrize(
    ("there", "expected"),
    [
        (step_id(0, 5), True),
        (step_id(0, 6), True),  # of the next step, whose decision may come later than its work
        (step_id(0, 4), False),
        (step_id(0, 7), False),
        (step_id(1, 3), True),  # of a later timeline that is not known here yet
        (step_id(1, 7000), True),
        (step_id(2, 3), False),
        (-1, False),
    ],
)
def test_work_belongs_to_this_step_the_next_one_or_a_later_timeline(there: int, expected: bool) -> None:
    one = admission()
    assert fits(one, "before", forward(step_id=there), ACTIVATION) is expected
    assert fits(one, "after", backward(step_id=there), ACTIVATION) is expected
    assert fits(one, "mate", slice_(step_id=there), vector(5)) is expected


def test_work_of_an_abandoned_timeline_is_refused() -> None:
    here = step_id(1, 3)
    one = admission()
    for there, expected in ((step_id(0, 3), False), (step_id(0, 9), False), (here, True), (here + 1, True)):
        assert (one.check("before", forward(step_id=there), (ACTIVATION, TOKENS), here) is None) is expected


@pytest.mark.parametrize(
    ("index", "purpose", "expected"),
    [
        (0, TRAIN, True),
        (15, TRAIN, True),
        (16, TRAIN, False),
        (-1, TRAIN, False),
        (0, VALIDATE, True),
        (3, VALIDATE, True),
        (4, VALIDATE, False),
        (-1, VALIDATE, False),
    ],
)
def test_a_microbatch_index_is_below_the_number_of_microbatches(index: int, purpose: Purpose, expected: bool) -> None:
    assert fits(admission(), "before", forward(index=index, purpose=purpose), ACTIVATION) is expected
    assert fits(admission(0), "mate", forward(stage=0, index=index, purpose=purpose), TOKENS) is expected
    if purpose is TRAIN:
        assert fits(admission(), "after", backward(index=index), ACTIVATION) is expected


def test_gradients_have_the_indices_of_training() -> None:
    assert fits(admission(), "after", backward(index=4), ACTIVATION)


def test_after_a_change_of_stage_lengths_and_neighbours_are_others() -> None:
    one = admission(1)
    one.serve(spec_of(2))
    assert not fits(one, "after", slice_(), vector(1)), "its lengths are not known yet"
    assert not fits(one, "after", StateChunk(TransferKind.STATE, 3, 0), vector(65536))
    one.gradient_length = 10
    assert fits(one, "after", slice_(), vector(5)) and not fits(one, "mate", slice_(), vector(5))
    assert fits(one, "mate", forward(stage=2), ACTIVATION)


def test_messages_without_tensors_are_refused_only_from_unknown_peers() -> None:
    done = MicrobatchDone(NOW - 3, 99, TRAIN, 0.5, ROUTE)
    assert fits(admission(), "after", done)
    assert not fits(admission(), "stranger", done)


@pytest.mark.parametrize(
    ("sender", "message", "specs", "says"),
    [
        ("stranger", forward(), (ACTIVATION,), "the sender serves no stage"),
        ("before", forward(step_id=NOW + 2), (ACTIVATION,), "it belongs to a step that is not under way"),
        ("mate", forward(), (ACTIVATION,), "an activation for stage 1 from stage 1, and this is stage 1"),
        ("before", backward(), (ACTIVATION,), "a gradient for stage 1 from stage 0, and this is stage 1"),
        ("after", slice_(), (vector(5),), "values of stage 2, and this is stage 1"),
        ("before", forward(index=16), (ACTIVATION,), "there is no train microbatch 16"),
        ("before", forward(), (TOKENS,), "expected float32[2, 8, 16], int32[2, 8], got int32[2, 8]"),
        ("before", forward(), (), "expected float32[2, 8, 16], int32[2, 8], got nothing"),
        ("mate", slice_(10), (vector(5),), "chunk 10 with 5 elements does not fit a vector of 10"),
        ("mate", slice_(), (), "a part of a vector has to be one vector of float32"),
    ],
)
def test_the_reason_names_what_is_unexpected(
    sender: str, message: object, specs: tuple[TensorSpec, ...], says: str
) -> None:
    assert admission().check(sender, message, specs, NOW) == says


@pytest.mark.parametrize(
    ("stage", "ids", "labels", "says"),
    [
        (1, 300, 255, None),  # activations are no token ids
        (1, 0, 256, "token ids outside the vocabulary of 256"),
        (1, 0, -1, "token ids outside the vocabulary of 256"),
        (0, 256, 0, "token ids outside the vocabulary of 256"),
        (0, 255, 255, None),
    ],
)
def test_token_ids_are_in_the_vocabulary(stage: int, ids: int, labels: int, says: str | None) -> None:
    spec = spec_of(stage)
    one = TensorAdmission(replace(spec, model=replace(spec.model, vocab_size=256)), STAGES.get)
    tensors = np.array([[0, ids]]), np.array([[labels, 0]])
    assert one.wrong_values(forward(stage=stage), tensors) == says
    assert one.wrong_values(backward(), (np.array([[-1.0]]),)) is None


@pytest.mark.parametrize(
    ("labels", "counted", "says"),
    [
        ([~255, 255], [2, 2], None),
        ([~0, ~0], [256, 256], None),
        ([~256, 0], [9, 9], "outside the vocabulary"),
        ([1, 1], [3, 3], "one number from 4 to 256"),
        ([~0, ~0], [0, 0], "one number from 1 to 256"),
        ([1, 1], [257, 257], "one number from 4 to 256"),
        ([1, 1], [9, 0], "one number from 4 to 256"),
    ],
)
def test_the_counted_tokens_of_a_step_fit_the_labels(labels, counted, says):
    spec = spec_of(1)
    one = TensorAdmission(replace(spec, model=replace(spec.model, vocab_size=256)), STAGES.get)
    count = TensorSpec("int32", (2,))
    assert fits(one, "before", forward(), ACTIVATION, TensorSpec("int32", (2, 8)), labels=count)
    assert not fits(one, "before", forward(), ACTIVATION, TensorSpec("uint8", (2, 8)), labels=count)
    found = one.wrong_values(forward(), (np.zeros((2, 2)), np.array([labels] * 2), np.array(counted)))
    assert found is None if says is None else says in found
