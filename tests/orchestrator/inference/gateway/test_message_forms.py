"""The forms in which a chat is offered to a template that refuses it as it is."""

from __future__ import annotations

from orchestrator.inference.gateway.conversations import forms


def test_the_results_of_parallel_calls_stay_apart_in_every_form():
    calls = [{"id": one, "type": "function", "function": {"name": one, "arguments": {}}} for one in "ab"]
    results = [{"role": "tool", "tool_call_id": one, "content": one.upper()} for one in "ab"]
    asking = [{"role": "user", "content": text} for text in ("Hello.", "Call both.")]
    found = list(forms([*asking, {"role": "assistant", "content": "", "tool_calls": calls}, *results]))
    assert [form[-2:] for form in found] == [results] * len(found)
    assert found[-1][0]["content"] == "Hello.\n\nCall both."
