"""With real engines, caches and drafts change no token, and each option of sampling does what transformers' does."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from transformers.generation import logits_process

from actors.inference.serving.requests import Reason, Request
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.drafting import Drafting
from sharding.generation.products import Product
from sharding.generation.row_codec import decode_rows, encode_rows
from sharding.generation.weights import Projection
from sharding.local_config import LocalConfig
from sharding.sampling.rule import NOT_FINITE, SamplingRule
from sharding.sampling.token_choice import choose_tokens, chosen_together, penalize
from tests.actors.inference.serving.engine_world import EngineWorld
from tests.orchestrator.inference.gateway.support import marked_vocabulary
from tests.sharding.generation.pipeline import answers, prompts_for, serving_engines
from tests.sharding.generation.test_decoder import MODEL as SMALL

MODEL = replace(SMALL, vocab_size=272, num_layers=2)
LOGITS = 3 * torch.randn(1, 700, generator=torch.Generator().manual_seed(0))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"temperature": 0.1, "top_p": 0.9, "seed": 3, "frequency_penalty": 0.1, "repetition_penalty": 1.2},
        {"temperature": 0.2, "grammar": b"start: /([ -~]{3},)+/"},
    ],
    ids=["greedy", "seeded", "grammar"],
)
def test_answers_are_the_same_with_caches_and_drafts_and_after_a_route_is_lost(options):
    (first, last), (small,) = serving_engines(MODEL, 2, {0: 24}), serving_engines(MODEL, 1)
    small.only_draft()
    world = EngineWorld([Drafting(first, small, 272), last], marked_vocabulary(), has_draft_model=True)
    prompt, cached, trips = tuple(prompts_for(MODEL, 40)[0]), [], []
    for turn in range(3):
        plain = world.answer(Request(prompt, 24, uses_cache=False, max_drafts=0, **options))
        stream = world.ask("s0r0", Request(prompt, 24, **options))
        if turn == 1:
            world.run(9, lambda stream=stream: len(stream.ids) > 5)
            world.break_link("s0r0", "s1r0", 1)
        world.finish(stream)
        assert stream.ids == plain.ids and len(plain.ids) == 24
        prompt += (*stream.ids, 1)
        cached.append(stream.updates[0].cached_tokens)
        trips += [len(update.ids) for update in stream.updates]
    sent = [piece.tokens for _, _, message in world.sent for piece in getattr(message, "pieces", ()) if piece.first]
    assert cached == [0, 63, 88]
    assert max(trips) > 1 and sum(sent) > 6 * 24, "some drafts were right, and some wrong"


def test_a_grammar_that_cannot_be_compiled_ends_only_its_own_answer():
    world = EngineWorld(serving_engines(MODEL, 2), marked_vocabulary(), device="shared")
    world.finish(good := world.ask("s0r0", Request((1,), 3)), bad := world.ask("s0r0", Request((1,), 3, grammar=b"(")))
    assert (len(good.ids), bad.refusal.reason) == (3, Reason.INVALID)


def test_a_sequence_that_was_not_finite_leaves_nothing_in_the_blocks_of_later_ones():
    engines, prompts = serving_engines(MODEL, 2), prompts_for(MODEL, 2, 40, 150)
    expected, broken = answers(engines, prompts, 4, piece=99), np.full((200, 32), np.nan, np.float32)
    batch = Batch(0, (), (NewSequence(9, 200, 200),), ((9, 200),), np.ones(200, np.int32), broken)
    assert engines[1].generate(batch).tolist() == [NOT_FINITE]
    engines[1].generate(Batch(freed=(9,)))
    assert answers(engines, prompts, 4, piece=7) == expected


@pytest.mark.parametrize("rule", [SamplingRule(0.8, 0.7), SamplingRule(1.5, 0.8, 5), SamplingRule(1.0, min_p=0.2)])
@pytest.mark.slow
def test_both_forms_of_the_sampler_draw_from_the_distribution_of_transformers(rule):
    scores = logits_process.TopKLogitsWarper(rule.top_k or 700)(None, LOGITS / rule.temperature)
    scores = logits_process.MinPLogitsWarper(rule.min_p)(
        None, logits_process.TopPLogitsWarper(rule.top_p)(None, scores)
    )
    expected, given = scores.softmax(1)[0].numpy(), (LOGITS.expand(1500, -1), [rule] * 1500, range(1500))
    drawn = choose_tokens(*given)
    assert chosen_together(*given).tolist() == drawn and set(drawn) == set(np.flatnonzero(expected))
    assert np.bincount(drawn, minlength=700) / 1500 == pytest.approx(expected, abs=0.035)


def test_the_repetition_penalty_counts_the_prompt_and_the_other_two_only_the_answer():
    ids, logits = [1, 4, 5, 5, 7, 7], LOGITS.clone()
    expected = logits_process.RepetitionPenaltyLogitsProcessor(1.5)(torch.tensor([ids]), LOGITS.clone())
    expected[0, [5, 7, 9]] += torch.tensor([-1.25, -1.5, 3])
    rule = SamplingRule(frequency_penalty=0.25, presence_penalty=1, repetition_penalty=1.5, bias=((9, 3.0),))
    penalize(logits, [(0, rule, ids, 3)])
    torch.testing.assert_close(logits, expected)


@pytest.mark.parametrize("rows", [1, 3, 9, 200])
@pytest.mark.parametrize("outputs", [32, 37, 400])
def test_each_way_to_multiply_gives_the_product(rows, outputs):
    x, weight = torch.randn(rows, 48)[:, :24], torch.randn(outputs, 24)
    torch.testing.assert_close(Product(weight)(x), x @ weight.T)
    Product(weight).bound(x.contiguous(), y := torch.empty(rows, outputs))()
    torch.testing.assert_close(y, x @ weight.T)
    torch.testing.assert_close(Projection(weight).quantized()(x), y, atol=0.25, rtol=0)


@pytest.mark.parametrize("bits", [8, 4])
def test_a_quantised_row_does_not_depend_on_its_batch(bits):
    x = LOGITS[0, :640].view(5, 128)
    rows = encode_rows(x, bits, "fp32")
    assert rows.shape == (5, 16 * bits + 6) and np.array_equal(rows[2:3], encode_rows(x[2:3], bits, "fp32"))
    assert (decode_rows(rows, bits, 128, torch.float32, "cpu") - x).abs().max() < 1.2 * x.abs().max() / (2**bits - 1)


def test_a_shard_that_computes_in_bf16_sends_the_same_values_in_half_the_bytes():
    first, _ = serving_engines(MODEL, 2, local=LocalConfig(device="cpu", dtype="bf16"))
    batch = Batch(0, (), (NewSequence(0, 3, 3),), ((0, 3),), np.arange(3, dtype=np.int32))
    wide, narrow = first.generate(batch), first.generate(replace(batch, may_narrow=True))
    assert 2 * narrow.nbytes == wide.nbytes
    assert np.array_equal(decode_rows(narrow, 0, 32, torch.float32, "cpu").numpy(), wide)
