"""A scheduled evaluation, against stages that train on and check each grant as the last stage does."""

from __future__ import annotations

import asyncio
import math

import pytest

from actors.inference.serving.grants import Grant
from actors.inference.serving.requests import Finish, Reason, RefusedError, ServingState, Update
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.inference.evaluation.scheduled import Job
from orchestrator.inference.evaluation.while_training import score
from orchestrator.inference.gateway.vocabulary import Vocabulary
from orchestrator.trustees.key_folder import played_key
from sharding.sampling.rule import Score


class Stages:
    def __init__(self, trustees):
        self.trustees = trustees
        self.requests = 0

    @property
    def commit(self):
        return 10 + self.requests // 2

    async def state(self):
        return ServingState("", self.commit, 18, 0)

    async def generate(self, request):
        grant = Grant.parse(request.grant)
        if grant.commit != self.commit or not grant.signers(self.trustees):
            raise RefusedError(Reason.NOT_ALLOWED, "The grant is not for this commit.")
        self.requests += 1
        scores = (Score(-math.log(256), False, ()),) * (len(request.prompt) - request.score_from + 1)
        yield Update((0,), (), grant.commit, Finish.LENGTH, scores)


def test_each_commit_gets_its_grant(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    trustees = (str(played_key("owner").key.public),)
    (file := tmp_path / "held-out.txt").write_text("The quick brown fox jumps over the lazy dog. " * 9)
    vocabulary = Vocabulary(ChatTokenizer(ByteTokenizer()), (), False)
    with asyncio.Runner() as runner:
        result = score(Job("run", [str(file)], 6, trustees[0], "run", trustees), Stages(trustees), runner, vocabulary)
    assert (result.first_commit, result.commit) == (10, 12)
    perplexity = result.figures[1]
    assert (perplexity.task, perplexity.size, perplexity.step) == ("held-out.txt", "96 tokens", 12)
    assert perplexity.value == pytest.approx(256)
