"""Who may send the messages of an open run. A run without their parts ignores them before it asks these rules."""

from __future__ import annotations

from actors.steps.consensus.schema import Message
from actors.steps.open_run.wire import messages
from actors.steps.sender_rules import Rule, indices_error
from actors.steps.shared.step_state import StepContext


def _from_founder(context: StepContext, sender: str, message: object) -> str:
    return "" if context.trust.has_say(sender) else "only founders say that"


def _pass_log(context: StepContext, sender: str, message: messages.PassLog) -> str:
    return indices_error(context, (*message.forwards, *message.counted))


RULES: dict[type[Message], Rule | None] = {
    messages.LeftOut: None,
    messages.PassLog: _pass_log,
    messages.SlicesLate: None,
    messages.TermsRequest: _from_founder,
    messages.SumTerm: None,
    messages.SumsRefused: _from_founder,
    messages.CodecSumsRequest: None,
    messages.CodecSums: _from_founder,
}
