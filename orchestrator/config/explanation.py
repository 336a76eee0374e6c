"""Explains settings, for `tessera config` and docs/config.md.

The explanations are the docstrings of the config's fields, which `settings.py` has collected.
"""

from __future__ import annotations

import textwrap
from typing import Any

from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import Setting, sections, user_settings
from orchestrator.config.suggestions import unknown_setting

WIDTH = 100
"""Characters of a line in a terminal."""
PAGE_HEAD = """# Settings

A run config is a YAML file with these sections. `tessera config train` also prints the allowed values of a section or
a setting, and `--dry-run` prints a run's settings. On the command line, settings are written as
`section.key=value`, and `section.key=` empties one. `data.mix.0.weight=5` changes one entry of a list.
Relative paths start at the folder in which the command runs.
A value may refer to another setting or to an environment variable:
`${train.steps}`, `${oc.env:HOME}`. A reference to a value that is only decided at the start, such as an empty `run_id`,
is refused. `???` marks a value that a later file or the command line must give. `tessera host` and `join` change some
defaults.

`tessera config --markdown` writes this page.
"""
MAIN_SETTINGS = {
    "model.preset": "The size of a new model.",
    "model.pretrained": "The model to fine-tune instead.",
    "model.lora_rank": "Above 0, LoRA adapters are trained instead.",
    "model.frozen": "Fewer bits let a large model fit, as in QLoRA.",
    "data.source": "The texts or conversations.",
    "data.tokenizer": "The tokenizer of a new model.",
    "train.steps": "How long to train; or set `train.epochs`.",
    "train.seq_len": "The tokens of a sequence.",
    "train.microbatch_size": "The sequences of a microbatch; fewer need less memory.",
    "train.num_microbatches": "The microbatches of a step.",
    "optimizer.lr": "The highest learning rate.",
    "layout.stages": "Into how many parts the model is cut.",
    "layout.replicas": "The replicas that each stage needs to start.",
    "layout.max_model_share": "The most of a split model that a participant gets.",
    "local.dtype": "Newer GPUs use bf16, unless it is `fp32`.",
    "mesh.profile": "Sets the mesh's timeouts; `wan` is for the internet.",
    "codec.name": "The compression between stages.",
    "averaging.interval": "Above 1, replicas take local steps, as in DiLoCo.",
    "checkpoint.url": "Where checkpoints are written.",
    "checkpoint.trustees": "Whose keys open encrypted checkpoints.",
}
"""The settings with which the page opens -> what each one is for."""


def explained(key: str = "") -> str:
    """Return the explanation of a setting, of a section, or of all settings if `key` is empty. Raises ConfigError."""
    matching = [setting for name, setting in user_settings().items() if not key or name == key or _is_below(name, key)]
    if not matching:
        raise ConfigError(unknown_setting(key))
    return "".join(f"{_assignment(setting)}\n{_indented(_sentences(setting))}\n" for setting in matching)


def markdown_page() -> str:
    """Return the text of docs/config.md."""
    general = [setting for setting in user_settings().values() if setting.key.split(".")[0] not in sections()]
    parts = [PAGE_HEAD, "## The twenty that matter most\n", _main_table(), "## General\n", _table(general)]
    for name, explanation in sections().items():
        inside = [setting for setting in user_settings().values() if _is_below(setting.key, name)]
        parts += [f"## {name}\n\n{' '.join(explanation.split())}\n", _table(inside)]
    return "\n".join(parts)


def _is_below(key: str, parent: str) -> bool:
    return key.startswith((f"{parent}.", f"{parent}[]."))


def _assignment(setting: Setting) -> str:
    """Return the setting with its default as a user would write it."""
    return f"{setting.key}={_text(setting.default)}"


def _text(value: Any) -> str:
    """Return a default as in a config file."""
    if isinstance(value, bool):
        return str(value).lower()
    return "" if value is None else str(value)


def _sentences(setting: Setting) -> str:
    return f"{setting.explanation} {setting.allowed[0].upper()}{setting.allowed[1:]}."


def _indented(text: str) -> str:
    return textwrap.fill(text, WIDTH, initial_indent="    ", subsequent_indent="    ", break_on_hyphens=False)


def _default_cell(setting: Setting) -> str:
    return f"`{_text(setting.default)}`" if _text(setting.default) else ""


def _choices(setting: Setting) -> str:
    """Return a sentence with the choices of a setting, unless its explanation names them all."""
    if all(f"`{choice}`" in setting.explanation for choice in setting.choices):
        return ""
    return f" One of {', '.join(setting.choices)}."


def _main_table() -> str:
    rows = (f"| `{key}` | {purpose} |" for key, purpose in MAIN_SETTINGS.items())
    return "\n".join(["| setting | purpose |", "|---|---|", *rows]) + "\n"


def _is_override(setting: Setting) -> bool:
    """Whether a key of a list `overrides` only stands for the setting of the same name in its section."""
    return ".overrides[]." in setting.key and setting.key.replace(".overrides[]", "") in user_settings()


def _table(rows: list[Setting]) -> str:
    lines = ["| setting | default | meaning |", "|---|---|---|"]
    overrides = ", ".join(f"`{row.key.rpartition('.')[2]}`" for row in rows if _is_override(row))
    for setting in (row for row in rows if not _is_override(row)):
        meaning = setting.explanation.replace("|", r"\|") + _choices(setting)
        if setting.key.endswith(".overrides"):
            meaning += f" Besides `who`, an entry can have {overrides}."
        lines.append(f"| `{setting.key}` | {_default_cell(setting)} | {meaning} |")
    return "\n".join(lines) + "\n"
