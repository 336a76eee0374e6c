"""A live source in the reference: its sampling, its rows, and what is refused."""

from __future__ import annotations

import pytest
import torch

import tessera
import tessera.nn
from orchestrator.config.loading import as_yaml, load
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.operate import ticket
from tessera import ConfigError, RunError
from tessera.testing import reference, simulate
from tests.api.plain_grpo import CONFIG, PLAIN, counting, plain_losses, record

__all__ = ["record"]


def test_the_reference_has_them_too(record):
    assert reference(CONFIG, {"train.steps": 8}).losses == pytest.approx(plain_losses(record), abs=1e-5)


def in_a_source(use, settings=None):
    """Return what `use(model)` returns at the first step of a run."""
    found = []

    @tessera.register("source", "own")
    def own(model):
        found.append(use(model))
        yield counting(1)

    reference(CONFIG, PLAIN | {"train.steps": 1} | (settings or {}))
    return found[0]


def test_an_answer_depends_on_its_seed_and_not_on_its_batch():
    prompts = ["a", "a longer one", [7, 8, 9], "a"]

    def use(model):
        seeds = [{"seed": 1}, {"seed": 1, "batch_size": 1}, {"seed": 2}, {}, {}]
        return [[answer for group in model.sample(prompts, 3, **given) for answer in group] for given in seeds]

    together, alone, *others = in_a_source(use)
    assert [answer.ids for answer in together] == [answer.ids for answer in alone]
    for one, other in zip(together, alone, strict=True):
        assert one.logprobs == pytest.approx(other.logprobs, abs=1e-5)
        assert one.has_ended or len(one.row()["input_ids"]) == 13
    long = [tuple(answer.ids) for answers in (together, *others) for answer in answers if len(answer.ids) > 3]
    assert len(set(long)) == len(long) > 30


def test_sampled_tokens_follow_the_probabilities_that_the_answers_name():
    def use(model):
        dict(model.named_parameters())["head.weight"].mul_(30)
        return model.sample(["a"], 2000, max_tokens=1, batch_size=2000)[0]

    answers = in_a_source(use)
    likeliest = max(answers, key=lambda answer: answer.logprobs)
    share = sum(answer.ids == likeliest.ids for answer in answers) / len(answers)
    assert share == pytest.approx(torch.tensor(likeliest.logprobs).exp().item(), abs=0.03) and share > 0.05


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        ({"input_ids": [1, 2]}, "advantage"),
        ({"input_ids": [1, 2], "advantage": float("nan")}, "advantage.* finite"),
        ({"input_ids": [1, 2], "advantage": [1.0, 2.0, 3.0]}, "advantage"),
        ({"input_ids": [1, 256], "advantage": 1}, "256"),
        ({"input_ids": [1, 2], "labels": [1], "advantage": 1}, "labels"),
        ({"input_ids": [1] * 14, "advantage": 1}, "14 tokens.*train.seq_len"),
        ({"input_ids": [1, 2], "advantage": [[1, 2], [3, 4]]}, r"data.live_columns=\['advantage:int32\[2\]'\]"),
        (7, "is 7"),
    ],
)
def test_a_wrong_row_is_refused_with_its_number(row, problem):
    tessera.register("loss", "weighted", lambda logprobs, advantage: -logprobs * advantage)
    tessera.register("source", "own", lambda model: [[{"input_ids": [1, 2], "advantage": 1}, row]])
    with pytest.raises(RunError, match=f"Row 2 of the source 'own' for step 1.*{problem}"):
        reference(CONFIG, PLAIN | {"train.loss": "weighted"})


def test_a_column_of_lists_has_the_type_that_the_config_names():
    tessera.register("loss", "chosen", lambda logits, labels, wanted: -logits.log_softmax(1).gather(1, wanted).mean(1))
    row = {"input_ids": [1, 2, 3], "wanted": [[0, 0], [2, 2], [3, 3]]}
    tessera.register("source", "own", lambda model: [[row]])
    chosen = reference(CONFIG, PLAIN | {"train.loss": "chosen", "data.live_columns": ["wanted:int32[2]"]})
    assert chosen.losses == pytest.approx(reference(CONFIG, PLAIN).losses)


def test_a_source_may_fill_the_same_row_again():
    @tessera.register("source", "own")
    def own(model):
        row = {"input_ids": [1, 2], "weight": torch.zeros(2)}
        for number in range(model.rows_per_step):
            row["weight"].fill_(number)
            yield row

    tessera.register("loss", "told", lambda logprobs, weight: 0 * logprobs + weight)
    assert reference(CONFIG, PLAIN | {"train.loss": "told", "train.steps": 1}).losses == pytest.approx([3.5])


def test_nobody_is_invited_to_such_a_run(tmp_path):
    config = load(layers=[CONFIG])
    with pytest.raises(ValueError, match="Nobody can be invited"):
        write_invitation(config, tmp_path / "invitation", [])
    with pytest.raises(ValueError, match="Nobody can be invited"):
        ticket._usual_terms(as_yaml(config))


@pytest.mark.parametrize(
    "settings",
    [
        {"averaging.interval": 4},
        {"data.validation": "stdlib"},
        {"data.tokenizer": "bpe"},
        {"train.max_spike_rollbacks": 1},
        {"train.seq_len": "auto"},
        {"codec.name": "transform"},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_what_cannot_work_with_a_live_source_is_refused(settings):
    with pytest.raises(ConfigError, match=f"is a live source, .*{next(iter(settings))}"):
        simulate(CONFIG, settings)


@pytest.mark.slow
def test_a_validated_run_goes_on_with_a_live_source_and_is_validated_again_after_it(tmp_path):
    tessera.register("source", "own", lambda model: [counting(8)] * 2)
    (tmp_path / "text.txt").write_text(" ".join(map(str, range(2000))))
    (tmp_path / "held.txt").write_text(" ".join(map(str, range(5000, 5500))))
    first = {"data.source": "text.txt", "data.validation": "held.txt", "train.keep_best": True, "train.steps": 2}
    simulate(CONFIG, PLAIN | first | {"checkpoint.url": "saved"})
    assert len(simulate(None, ["checkpoint.resume=saved", "data.source=part:own", "train.steps=4"]).losses) == 2
    assert simulate(None, ["checkpoint.resume=saved", "data.source=text.txt", "train.steps=5"]).validation_loss
