"""The manual's tables of limits, packages and functions, made from the code's constants and docstrings."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable

import tessera
from tests.docs.pages import ROOT

LIMITS = {
    "run": {
        "microbatches of a round, times stages": "actors/steps/consensus/packed_work.py:MAX_CELLS",
        "activation of a microbatch, in a run without direct links": "actors/transport/wire/frame.py:MAX_PAYLOAD bytes",
        "peers in the same and adjacent stages, for direct links": "actors/steps/shared/endpoints.py:MAX_PEERS",
        "rollbacks, until a resume": "actors/steps/consensus/timeline.py:MAX_ROLLBACKS",
        "timelines": "checkpoint/format/names.py:MAX_TIMELINE",
        "changes by `tessera set`, until a resume": "actors/steps/consensus/change_order.py:MAX_CHANGES",
    },
    "sites": {
        "trustees": "checkpoint/format/seal.py:MAX_TRUSTEES",
        "revocations": "actors/membership/revocations.py:MAX_REVOCATIONS",
        "pardoned machines, until a resume": "actors/steps/consensus/pardon.py:MAX_PARDONED",
        "a file that a member offers its club": "orchestrator/club/log/rules.py:MAX_FILE_BYTES bytes",
    },
    "open": {
        "members up to which an admission server admits": "orchestrator/open_run/admission/seating.py:MAX_MEMBERS",
        "seats of an open stage, with flowing rounds": "actors/steps/consensus/flow_orders.py:MOST_STAGE_SEATS",
        "machines in its queue": "orchestrator/open_run/admission/door.py:MAX_WAITING",
        "of those, from one address": "orchestrator/open_run/admission/door.py:MAX_PER_SOURCE",
    },
    "data": {
        "a row": "orchestrator/data/rows/limits.py:MAX_ROW_BYTES bytes",
        "a conversation": "orchestrator/data/rows/documents.py:MAX_CONVERSATION_BYTES bytes",
        "characters that a tokenizer takes as one word": "orchestrator/data/tokens/pieces.py:MAX_PIECE",
        "a PDF or Word file": "orchestrator/readers/documents/document_files.py:MAX_BYTES bytes",
        "pages of a PDF": "orchestrator/readers/documents/pdf.py:MAX_PAGES",
        "a config or participants file": "orchestrator/config/yaml_text.py:MAX_BYTES bytes",
    },
    "away": {
        "decisions on a member's disk, in a small run": "actors/participant/decision_history.py:MAX_BYTES bytes",
        "decisions in a large run": "actors/steps/consensus/proof.py:MAX_RECENT",
        "records of who computed what": "actors/steps/consensus/details.py:MAX_KEPT",
        "averages": "actors/steps/recovery/provider.py:MAX_AVERAGES",
    },
    "api": {
        "a request": "orchestrator/inference/gateway/server.py:MAX_BODY bytes",
        "its answers": "orchestrator/inference/gateway/bodies.py:MAX_CHOICES",
        "its stop strings": "orchestrator/inference/gateway/bodies.py:MAX_STOPS",
        "its messages": "orchestrator/inference/gateway/bodies.py:MAX_MESSAGES",
        "its tools": "orchestrator/inference/gateway/bodies.py:MAX_TOOLS",
        "its schemas": "actors/inference/serving/requests.py:MAX_GRAMMAR bytes",
        "`top_logprobs`": "actors/inference/serving/requests.py:MAX_ALTERNATIVES",
        "tokens in `logit_bias`": "actors/inference/serving/requests.py:MAX_BIASES",
        "API keys": "actors/inference/accounting/key_list.py:MAX_KEYS",
    },
    "reports": {
        "`events`": "orchestrator/telemetry/report/report.py:MAX_EVENTS",
        "`events` of a thinned report": "orchestrator/telemetry/report/report.py:MAX_EVENTS_THINNED",
        "`incidents`": "orchestrator/telemetry/incidents/run_history.py:MAX_INCIDENTS",
        "lines of `events.jsonl` in a day": "orchestrator/telemetry/sinks/recorder.py:MAX_EVENT_LINES",
    },
}
"""Table -> what is limited -> the constant, and `bytes` if it is a size."""
_UNITS = {"MiB": 1 << 20, "MB": 10**6, "KiB": 1 << 10, "bytes": 1}


def limits(table: str) -> str:
    return _table(("what", "at most"), ((what, _limit(source)) for what, source in LIMITS[table].items()))


def packages(*patterns: str) -> str:
    """Return a table of the packages that the globs match, each with the first sentence of its docstring."""
    rows = []
    for pattern in " ".join(patterns).split():
        for file in sorted(ROOT.glob(f"{pattern}/__init__.py")):
            summary = _first_sentence(ast.get_docstring(ast.parse(file.read_text())))
            rows.append((f"`{file.parent.relative_to(ROOT).as_posix()}/`", summary))
    return _table(("folder", "content"), rows)


def api() -> str:
    functions = [name for name in tessera.__all__ if inspect.isfunction(getattr(tessera, name))]
    rows = ((f"`{name}`", _first_sentence(getattr(tessera, name).__doc__)) for name in functions)
    return _table(("function", "what it does"), rows)


def _limit(source: str) -> str:
    path, name, *is_size = re.split("[: ]", source)
    (expression,) = re.findall(rf"^{name} = (.+)$", (ROOT / path).read_text(), re.MULTILINE)
    value = eval(expression, {})  # importing these modules would take seconds
    if not is_size:
        return f"{value:,}"
    return next(f"{value // size:,} {unit}" for unit, size in _UNITS.items() if value % size == 0)


def _first_sentence(docstring: str) -> str:
    return re.split(r"(?<=\.) ", docstring.splitlines()[0])[0]


def _table(head: tuple[str, str], rows: Iterable[tuple[str, str]]) -> str:
    return "\n".join([f"| {' | '.join(head)} |", "|---|---|", *(f"| {' | '.join(row)} |" for row in rows)])
