"""Attaches checks of work to the step protocol."""

from __future__ import annotations

from functools import partial

from actors.steps.extension import Extension
from actors.steps.shared.step_state import StepContext


def extend(context: StepContext) -> Extension | None:
    """A run that checks nothing has none of these parts, and does not import them."""
    if not context.setup.consensus.check_share:
        return None
    from actors.steps.checks.parts import check_parts

    return Extension(partial(check_parts, context))
