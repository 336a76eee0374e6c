"""The fields that clients send because other servers know them. Each is translated or refused, unless it is neutral."""

from __future__ import annotations

import json
import re
from typing import Any

from orchestrator.inference.gateway.errors import ApiError

ALIASES = {
    "repeat_penalty": "repetition_penalty",
    "rep_pen": "repetition_penalty",
    "repetition_penalty_range": "repeat_last_n",
    "rep_pen_range": "repeat_last_n",
    "n_predict": "max_tokens",
    "num_predict": "max_tokens",
    "max_output_tokens": "max_completion_tokens",
    "n_cmpl": "n",
    "max_new_tokens": "max_tokens",
    "stopping_strings": "stop",
    "stop_sequences": "stop",
    "ban_eos_token": "ignore_eos",
    "speculative.n_max": "max_drafts",
}
_WITHOUT_LIMIT = {
    **dict.fromkeys(("n_predict", "num_predict"), (-1, 1 << 30)),
    **dict.fromkeys(("repetition_penalty_range", "rep_pen_range"), (0, -1)),
}
"""Alias -> its value that sets no limit, and the value that says the same here."""
_OFF_IF_EMPTY = """
    min_tokens min_length use_beam_search suffix functions audio grammar grammar_string guided_grammar ebnf
    structural_tag guided_whitespace_pattern bad_words banned_strings custom_token_bans allowed_token_ids
    logits_processors truncate_prompt_tokens include_stop_str_in_output chat_template documents lora prompt_embeds
    n_probs mirostat mirostat_mode dry_multiplier xtc_probability dynatemp_range dynamic_temperature top_a
    epsilon_cutoff eta_cutoff smoothing_factor no_repeat_ngram_size penalty_alpha negative_prompt n_indent
    thinking_token_budget thinking_budget_tokens min_new_tokens nsigma stop_regex no_stop_trim format
"""
_OFF_IF_ONE = """
    typical_p typical typ_p tfs tfs_z num_beams length_penalty guidance_scale encoder_repetition_penalty do_sample
    skip_special_tokens add_bos_token include_reasoning parse_tool_calls
"""
UNSUPPORTED: dict[str, tuple[object, ...]] = {
    **dict.fromkeys(_OFF_IF_EMPTY.split(), (0, "", [], {})),
    **dict.fromkeys(_OFF_IF_ONE.split(), (1,)),
    "top_n_sigma": (0, -1),
    "function_call": ("none", "auto"),
    "modalities": (["text"], []),
    "verbosity": ("medium",),
    "reasoning_format": ("auto", "deepseek"),
    "t_max_predict_ms": (0, -1),
    "reasoning_budget": (-1,),
    "web_search_options": (),
    "prompt_logprobs": (),
}
"""Field -> its values that change nothing."""
_CONSTRAINTS = {
    "guided_json": "json",
    "json_schema": "json",
    "guided_regex": "regex",
    "regex": "regex",
    "guided_choice": "choice",
}


def refuse_unless_neutral(given: dict[str, Any], fields: dict[str, tuple[object, ...]]) -> None:
    """Raise ApiError if one of these fields would change the answer."""
    for name, neutral in fields.items():
        if given.get(name) is not None and given[name] not in neutral:
            raise ApiError(f"`{name}` is not supported: leave it out.", "unsupported_parameter", name)


def translated(given: dict[str, Any], *, is_chat: bool) -> dict[str, Any]:
    """Return a body that has only one name for each thing. Raises ApiError."""
    given = {name: value for name, value in given.items() if value is not None}
    other_kind: dict[str, tuple[object, ...]] = (
        {"echo": (False,)} if is_chat else {"tools": ([],), "top_logprobs": (0,)}
    )
    other_kind |= {"best_of": (1, given.get("n")), "add_special_tokens": (not is_chat,)}
    refuse_unless_neutral(given, UNSUPPORTED | other_kind)
    given |= {name: ours for name, (theirs, ours) in _WITHOUT_LIMIT.items() if given.get(name) == theirs}
    _translate_reasoning(given)
    renamed = {ours: given[theirs] for theirs, ours in ALIASES.items() if theirs in given}
    return renamed | given | {"structured_outputs": _constraint(given), "constraint_field": _constraint_field(given)}


def as_sent(field: str, given: dict[str, Any]) -> str:
    """Return the name under which a client has sent this field of a translated body."""
    if field.startswith("structured_outputs") and _constraint_field(given) != "structured_outputs":
        return _constraint_field(given)
    first = re.split(r"[.\[]", field)[0]
    aliases = [theirs for theirs, ours in ALIASES.items() if ours == first and given.get(theirs) is not None]
    return aliases[-1] + field.removeprefix(first) if aliases and given.get(first) is None else field


def _constraint_field(given: dict[str, Any]) -> str:
    usual = "text.format" if isinstance(given.get("text"), dict) and given["text"].get("format") else "response_format"
    return next((name for name in (*_CONSTRAINTS, "structured_outputs") if given.get(name)), usual)


def _translate_reasoning(given: dict[str, Any]) -> None:
    thinking: Any = given.get("think", given.get("thinking"))
    match thinking:  # as Ollama and DeepSeek have it
        case bool(thinks):
            given.setdefault("enable_thinking", thinks)
        case {"type": kind}:
            refuse_unless_neutral(
                {"thinking.budget_tokens": thinking.get("budget_tokens")}, {"thinking.budget_tokens": ()}
            )
            given.setdefault("enable_thinking", kind != "disabled")
        case str(effort):
            given.setdefault("reasoning_effort", effort)
    if isinstance(reasoning := given.get("reasoning"), dict):
        inner = {f"reasoning.{name}": value for name, value in reasoning.items()}
        refuse_unless_neutral(inner, {"reasoning.max_tokens": (), "reasoning.exclude": (False,)})
        given.setdefault("reasoning_effort", "none" if reasoning.get("enabled") is False else reasoning.get("effort"))
    if "enable_thinking" in given and isinstance(variables := given.setdefault("chat_template_kwargs", {}), dict):
        variables.setdefault("enable_thinking", given["enable_thinking"])


def _constraint(given: dict[str, Any]) -> object:
    found = [{kind: given[name]} for name, kind in _CONSTRAINTS.items() if given.get(name)]
    found += filter(None, [given.get("structured_outputs")])
    match given.get("response_format") or {"type": "text"}:
        case {"type": "text"}:
            pass
        case {"type": "json_schema", "json_schema": {"schema": dict(schema)}} | {
            "type": "json_object" | "json_schema",
            "schema": dict(schema),
        }:
            found.append({"json": schema})
        case {"type": "json_object"}:
            found.append({"json": {"type": "object"}})
        case _:
            text = "`response_format` must have the type text, json_object, or json_schema with `json_schema.schema`."
            raise ApiError(text, param="response_format")
    if len({json.dumps(one) for one in found}) > 1:
        raise ApiError("The request asks for two formats of its answer.", param="response_format")
    return found[0] if found else None
