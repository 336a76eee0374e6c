"""What a member saves when its job gets a signal."""

from __future__ import annotations

import pytest

from actors.steps.recovery.pause_snapshots import PauseSnapshots
from actors.steps.shared.effects import SaveSnapshot
from tests.actors.steps.support import parts


@pytest.mark.parametrize(("step", "saved"), [(3, [3]), (-1, [])], ids=["a member", "before its first decision"])
def test_only_a_known_commit_is_saved(step, saved):
    context = parts.context(decided={"step": step})
    assert PauseSnapshots(context).save_now() == (not saved)
    assert [effect.commit for effect in parts.wanted(context, SaveSnapshot)] == saved
