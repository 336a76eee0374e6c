"""Attaches checks of work to the step protocol. Only a run that checks imports the parts."""

from __future__ import annotations

from functools import partial

from actors.steps.extension import Extension
from actors.steps.shared.step_state import StepContext


def check_work(context: StepContext) -> Extension:
    """Return the parts of a run whose `consensus.check_share` is above 0."""
    from actors.steps.checks.parts import checking_parts

    return Extension(partial(checking_parts, context))
