"""Trains the quickstart's model a second time, in one plain PyTorch process, to compare the losses.

This child process trains while the run's participants do. Afterwards it loads their checkpoint and generates sample
texts. It is a process of its own so that the driver needs no torch.
"""

from __future__ import annotations

import multiprocessing
import signal
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

from actors.interface.errors import reason
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import OpenTokens

TEMPERATURE = 0.6
TEXT_TOKENS = 26
"""With its prompt, a text is about as long as the samples that the model has seen."""
MIN_TIMEOUT_S = 600.0


class PlainProcessError(RuntimeError):
    """The process has failed, or does not answer."""


class PlainProcess:
    """Starts the process. Call `losses`, then `texts` at most once, and `close` in any case.

    Args:
        config: of the run, with its data resolved. A run with local steps is not repeated, since it depends on routes.
    """

    def __init__(self, config: RunConfig) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, other_end = context.Pipe()
        self._process = context.Process(target=_serve, args=(config, other_end), daemon=True)
        self._process.start()
        other_end.close()

    def losses(self, timeout_s: float) -> dict[int, float]:
        """Return the loss of each step. Raises PlainProcessError."""
        losses: dict[int, float] = self._answer(max(timeout_s, MIN_TIMEOUT_S))
        return losses

    def texts(self, url: str, prompts: Sequence[str]) -> list[str]:
        """Return what the model in a store writes after each prompt. Raises PlainProcessError."""
        try:
            self._connection.send((url, list(prompts)))
        except OSError:
            raise PlainProcessError("its process has ended") from None
        texts: list[str] = self._answer(MIN_TIMEOUT_S)
        return texts

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.join()
        self._connection.close()

    def _answer(self, timeout_s: float) -> Any:
        try:
            if not self._connection.poll(timeout_s):
                raise PlainProcessError(f"it has not answered within {timeout_s:.0f} s")
            answer = self._connection.recv()
        except EOFError, OSError:
            raise PlainProcessError("its process has ended") from None
        if isinstance(answer, PlainProcessError):
            raise answer
        return answer


def _serve(config: RunConfig, connection: Connection) -> None:
    """In the child process: train and send the losses, then wait for prompts and send the generated texts."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C is for the driver
    try:
        connection.send({} if config.averaging.has_local_steps else plain_losses(config, connection))
        from orchestrator.artifacts.export.generation import load_model
        from sharding.model.sampling import Sampling

        url, prompts = connection.recv()
        model = load_model(url)
        texts = []
        for seed, prompt in enumerate(prompts):
            sampling = Sampling(temperature=TEMPERATURE, seed=seed)
            texts.append("".join(model.stream(prompt, max_tokens=TEXT_TOKENS, sampling=sampling)))
        connection.send(texts)
    except EOFError, BrokenPipeError:  # the driver has ended
        return
    except Exception as error:  # the driver shows it
        connection.send(PlainProcessError(reason(error)))


def plain_losses(config: RunConfig, driver: Connection | None = None) -> dict[int, float]:
    """Train the whole model as `tessera reference` does, and return the loss of each step.

    Raises EOFError once the other end of `driver` is closed.
    """
    from orchestrator.run.reference.training import ReferenceStep, run_reference

    losses = {}

    def on_step(step: ReferenceStep) -> None:
        if driver is not None and driver.poll():  # the driver sends nothing yet, so its end has closed
            raise EOFError
        if step.loss is not None:
            losses[step.step] = step.loss

    run_reference(
        config.model,
        config.optimizer,
        config.train,
        OpenTokens(config.data, config.train)(),
        on_step,
        threads=1,
        stages=config.layout.stages,
        layers_per_stage=config.layout.layers_per_stage,
        codec=config.codec,
        averaging=config.averaging,
    )
    return losses
