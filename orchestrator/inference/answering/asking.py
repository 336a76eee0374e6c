"""What a command needs before it asks the stages of a run without a gateway."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from actors.inference.serving.requests import ServedModel
from orchestrator.config.run_config import ConfigError
from orchestrator.inference.answering.participant_calls import fetch_vocabulary
from orchestrator.inference.gateway.vocabulary import Vocabulary


async def ready_vocabulary(model: ServedModel, actors: Sequence[Any], timeout_s: float = 30.0) -> Vocabulary:
    """Return the vocabulary of a run that can answer now. Raises ValueError, RefusedError."""
    if problem := (await model.state()).problem:
        raise ConfigError(problem)
    try:
        async with asyncio.timeout(timeout_s):
            return Vocabulary.unpack(await fetch_vocabulary(lambda: actors))
    except TimeoutError:
        raise ConfigError(f"No participant has sent the model's tokenizer within {timeout_s:g} s.") from None
