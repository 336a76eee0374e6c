"""Context parallel ranks in real processes, beside data parallel ranks or one rank."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.families.context_parallel import FamilyRank, outcome
from benchmarks.families.tensor_parallel import tiny_model
from benchmarks.local.processes import RankProcesses
from sharding.config import INT8, CodecConfig
from sharding.plan.token_split import check_context_parallel, even_ranges
from tests.sharding.support import custom_loss_worker
from tests.sharding.support.context_ranks import MODEL, TOKENS, Case, Rank

LORA = replace(MODEL, lora_rank=2, lora_targets=["all-linear"])
DROPOUT = {"dropout": True, "attention_dropout": 0.3}
CASES = {
    "a key head on both ranks, and z-loss": Case(z_loss=0.1),
    "one key head, recomputed": Case(replace(MODEL, num_kv_heads=1), local={"activation_checkpointing": True}),
    "a rank without heads": Case(replace(MODEL, num_heads=1, num_kv_heads=1)),
    "dropout": Case(replace(LORA, lora_dropout=0.3, **DROPOUT)),
    "ZeRO 3": Case(local={"zero_stage": 3}),
    "a loss with a column": Case(loss=custom_loss_worker.of_logprobs),
    "a loss of rows": Case(loss=custom_loss_worker.of_rows),
    "distilled": Case(LORA, is_distilled=True),
}
LONG_ROPE = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [3.0] * 4, "factor": 2.0}
FAMILIES = {
    "gemma3_text": {"sliding_window": 3, "attention_dropout": 0.2, "num_hidden_layers": 2},
    "gpt_oss": {"num_attention_heads": 6, "num_key_value_heads": 3, "num_hidden_layers": 2},
    "llama4_text": {"num_hidden_layers": 4, "floor_scale": 8},
    "gpt2": {"num_hidden_layers": 2},
    # The longest document is beyond the switch, but only the second rank has such positions.
    "phi3": {"rope_parameters": LONG_ROPE, "original_max_position_embeddings": 32, "num_hidden_layers": 2},
}


@pytest.fixture(scope="module")
def engines():
    with RankProcesses(Rank, (2,), 2) as ranks:
        yield ranks


@pytest.fixture(scope="module")
def stages():
    with RankProcesses(FamilyRank, (), 2) as ranks:
        yield ranks


def sent_tokens(engines, case, bound=1e-5):
    """Compare with data parallel ranks, and return how many tokens of a row each rank has sent."""
    errors, sent = zip(*engines.call("errors", case), strict=True)
    assert all(error < bound for of_rank in errors for error in of_rank.values()), errors
    return sent


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_step_is_that_of_data_parallel_ranks_and_each_rank_sends_its_own_tokens(engines, name):
    assert sent_tokens(engines, CASES[name]) == (10, 9)


@pytest.mark.slow
def test_experts_are_balanced_by_the_tokens_of_all_ranks(engines):
    assert sent_tokens(engines, Case(tiny_model("mixtral", num_hidden_layers=2))) == (10, 9)


@pytest.mark.slow
def test_codecs_give_the_same_and_learn_from_each_row_once(engines):
    """A value that differs by rounding may get the next code."""
    assert sent_tokens(engines, Case(codec=INT8), 1e-3) == (10, 9)
    assert sent_tokens(engines, Case(codec=CodecConfig("quantized", backward="int4")), 1e-3) == (TOKENS, TOKENS)
    sent_tokens(engines, Case(codec=CodecConfig("transform")), 1e-3)


@pytest.mark.slow
def test_preference_pairs_train_as_in_one_process(engines):
    assert max(engines.call("pair_error")) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_windows_sinks_dropout_and_positions_of_transformers_are_those_of_one_rank(stages, family):
    word, details = outcome(stages, family, **FAMILIES[family])
    assert word == "equal", details


@pytest.mark.slow
@pytest.mark.parametrize("family", ["lfm2", "bloom"], ids=["convolution", "own attention"])
def test_a_model_that_needs_whole_rows_is_refused(family):
    with pytest.raises(ValueError, match=r"need whole rows .* use data_parallel"):
        check_context_parallel(tiny_model(family), 2)


@pytest.mark.slow
def test_sequence_parallelism_divides_the_tokens_of_each_context_parallel_rank_again():
    with RankProcesses(Rank, (2,), 4) as ranks:
        case = Case(replace(MODEL, **DROPOUT), local={"tensor_parallel": 2, "sequence_parallel": True})
        assert sent_tokens(ranks, case) == (10, 10, 9, 9)


def test_tokens_and_heads_that_do_not_divide_differ_by_one():
    assert even_ranges(7, 3) == (range(3), range(3, 5), range(5, 7))
    assert [len(heads) for heads in even_ranges(1, 2)] == [1, 0]


def test_more_ranks_than_a_trimmed_microbatch_has_tokens_are_refused():
    check_context_parallel(MODEL, 8)
    with pytest.raises(ValueError, match="use context_parallel=8 or less"):
        check_context_parallel(MODEL, 9)
