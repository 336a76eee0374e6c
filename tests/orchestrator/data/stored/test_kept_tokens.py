"""The validation set that a club's versions share."""

from __future__ import annotations

from orchestrator.data.stored.kept_tokens import ValidationSet


def test_a_stored_row_keeps_its_last_target_and_padding_does_not_count(tmp_path):
    ValidationSet([[~1, 2, 3, 4], [5, 6]], []).save(tmp_path)
    rows = ValidationSet.load(tmp_path)
    assert [rows.sample(number, 3).tolist() for number in range(3)] == [[~1, 2, 3, 4], [5, 6, ~0, ~0], [~0] * 4]
