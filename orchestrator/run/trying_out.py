"""Shows the user a finished model at work: prints sample texts, and the commands to try and to export the model.

The driver calls `show_model_in_use` last, after it has printed where the final checkpoint is.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

from rich.console import Console
from rich.text import Text

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.artifacts.seals.consent import needs_no_consent
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.shareable import shareable

if TYPE_CHECKING:
    from orchestrator.artifacts.export.generation import TextModel

# The most tokens that are generated to continue a prompt, and to answer in a chat.
TEXT_TOKENS = 80
ANSWER_TOKENS = 48

COMMAND_VARIABLE = "TESSERA_COMMAND"
"""How the user's shell starts Tessera, if not by `tessera`. `scripts/quickstart` sets it."""


def show_model_in_use(config: RunConfig, console: Console) -> None:
    """Print what the model in the run's store writes for `telemetry.prompts`, and how to use it.

    With prompts, this process loads the whole model, as `tessera generate` does. No participant does.
    """
    url = config.checkpoint.url
    opens = _opens_here(url)
    if config.telemetry.prompts and not opens:
        console.print(Text("telemetry.prompts are not asked: this machine alone cannot open the model."))
    elif config.telemetry.prompts:
        try:
            _show_texts(url, config.telemetry.prompts, bool(config.model.pretrained_hash), console)
        except ValueError as error:
            console.print(Text(f"The model cannot write here: {error}"))
        except KeyboardInterrupt:  # the run is finished, and its model is kept
            console.print()
    command = os.environ.get(COMMAND_VARIABLE, "tessera")
    place = shlex.quote(shareable(url) if "://" in url else url)
    use = f"generate {place} --prompt '...'" if opens else f"serve {place}"
    console.print(Text(f"Let it write: {command} {use}"))
    console.print(Text(f"Export it:    {command} export {place} my-model"))


def _opens_here(url: str) -> bool:
    """Return whether this machine can load the model: it is not sealed (encrypted), or needs no other trustee."""
    try:
        manifest, _ = newest_good(Store.open(url))
        return needs_no_consent(manifest)
    except ValueError:  # the commands say what is wrong
        return True


def _show_texts(url: str, prompts: Sequence[str], is_pretrained: bool, console: Console) -> None:
    """Print what the model writes for each prompt. After a fine-tuning, also print what the base model writes."""
    with console.status("The model writes"):
        from orchestrator.artifacts.export.generation import load_model

        before = _texts(load_model(url, trained=False), prompts) if is_pretrained else []
        model = load_model(url)
        after = _texts(model, prompts)
    is_compared = bool(before) or model.is_chat
    console.print("" if is_compared else "\nThe model writes:")
    for number, prompt in enumerate(prompts):
        if is_compared:
            console.print(Text(prompt, "bold"))
            for label, texts, style in (("before: ", before, "dim"), ("after:  ", after, "green")):
                if texts:
                    console.print(Text(f"  {label}{_one_line(texts[number])}", style))
        else:
            console.print(Text(f"  {_one_line(prompt + after[number])}", "green"))
    console.print()


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _texts(model: TextModel, prompts: Sequence[str]) -> list[str]:
    """Return what follows each prompt. Answers are greedy; a small model would repeat itself in a greedy text."""
    from sharding.model.sampling import GREEDY, Sampling

    def text(seed: int, prompt: str) -> str:
        tokens, sampling = (ANSWER_TOKENS, GREEDY) if model.is_chat else (TEXT_TOKENS, Sampling(seed=seed))
        return "".join(model.stream(prompt, max_tokens=tokens, sampling=sampling))

    return [text(seed, prompt) for seed, prompt in enumerate(prompts)]
