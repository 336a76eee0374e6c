"""`tessera serve` with real processes, through its HTTP gateway."""

from __future__ import annotations

import pytest

from benchmarks.serve.measures import answer_with_kill
from benchmarks.serve.peer import MODEL, Transformers, chat_prompts
from benchmarks.serve.served_run import served
from tests.hub import real_model

pytestmark = [pytest.mark.system, pytest.mark.long]
TOKENS = 24


def test_smollm2_in_four_stages_answers_as_transformers_alone_among_eight_and_after_a_kill(cluster):
    source = real_model(MODEL)
    prompts, theirs = chat_prompts(), Transformers()
    expected = [theirs.generate([prompt], TOKENS)[0] for prompt in prompts]
    with served(cluster.bench, "smollm2", source, "codec.name=dense", "layout.replicas=2") as run:
        run.until_all_answer(8)
        assert run.complete(prompts[0], TOKENS).ids == expected[0]
        assert [answer.ids for answer in run.complete_all(prompts, TOKENS)] == expected
        assert answer_with_kill(run, prompts[1], 2, TOKENS).ids == expected[1]
    assert run.process.returncode == 130
    assert cluster.report("smollm2")["totals"]["outcome"] == "stopped"
    assert cluster.bench.count_orphans() == 0
