"""The Modelfile with which Ollama imports an export: the model's chat template in Go's notation, and its stop tokens.

Ollama does not read Jinja. It takes the most similar of its own templates, without a default system message, or none.
So the model's template is rendered for three short conversations, and the texts between their messages are kept.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from string import Template

from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_template import ChatTemplate

MODELFILE = "Modelfile"
HEADER = "# Written by `tessera export`. Remove this line to keep your changes at the next export.\n"
_MARK = "messagemark"
_GO_TEMPLATE = Template(
    "{{ if .System }}${before_system}{{ .System }}${after_system}{{ else }}${opening}{{ end }}"
    '{{ $$last := "" }}{{ range .Messages }}{{ if or (eq .Role "user") (eq .Role "assistant") }}'
    '{{ if eq $$last "" }}{{ else if eq .Role $$last }}${same_role}'
    '{{ else if eq .Role "user" }}${to_question}{{ else }}${to_answer}{{ end }}'
    "{{ .Content }}{{ $$last = .Role }}{{ end }}{{ end }}"
    '{{ if eq $$last "user" }}${ending}{{ end }}'
)
"""`$$last` is a variable of Go: the role of the message before."""


def modelfile(saved: SavedModel, folder: Path) -> dict[str, str]:
    """Return {file name: content}; empty if Ollama cannot run the model, or the user has a Modelfile there."""
    path = folder / MODELFILE
    if saved.boundaries or saved.model.block or (path.is_file() and not path.read_bytes().startswith(HEADER.encode())):
        return {}
    tokenizer = saved.tokenizer
    lines = ["FROM ."]
    if saved.is_chat:
        beginning = tokenizer.tokenizer.beginning  # Ollama adds it to every prompt
        first = "" if beginning is None else tokenizer.decode([beginning], special=True)
        if template := go_template(tokenizer.template, first):
            lines.append(f'TEMPLATE """{template}"""')
    stops = (tokenizer.decode([stop], special=True) for stop in saved.end_ids)
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if re.fullmatch(r'[^\s"]+', stop)]
    return {MODELFILE: HEADER + "".join(f"{line}\n" for line in lines)}


def go_template(template: ChatTemplate, beginning: str = "") -> str:
    """Return a template for conversations without tools, or an empty text if the model's leaves messages out.

    The variables are the texts that the model's template writes around the messages:

        opening USER to_answer ASSISTANT to_question USER ending
        before SYSTEM after USER ...                                 with a system message
    """
    alone = _between(template, "user")
    turns = _between(template, "user", "assistant", "user")
    if not (alone and turns):
        return ""
    opening = alone[0].removeprefix(beginning)
    before, after = (_between(template, "system", "user") or [alone[0], "\n\n"])[:2]
    _, to_answer, to_question, ending = turns
    return _GO_TEMPLATE.substitute(
        before_system=_text(before.removeprefix(beginning)),
        after_system=_text(after),
        opening=_text(opening),
        same_role=_text("\n\n"),
        to_question=_text(to_question),
        to_answer=_text(to_answer),
        ending=_text(ending),
    )


def _between(template: ChatTemplate, *roles: str) -> list[str]:
    """Return what is written around the messages of these roles; nothing unless each is written once, in order."""
    messages = [{"role": role, "content": f"{_MARK}{number}"} for number, role in enumerate(roles)]
    try:
        parts = re.split(rf"{_MARK}(\d)", template.render(messages, add_generation_prompt=True))
    except DataError:
        return []
    return parts[::2] if parts[1::2] == [str(number) for number in range(len(roles))] else []


def _text(text: str) -> str:
    """Return literal text for a Go template.

    As a string of Go, it keeps its spaces, and nothing in it can end the template.
    """
    return "{{ " + json.dumps(text, ensure_ascii=False).replace('\\"', "\\u0022") + " }}" if text else ""
