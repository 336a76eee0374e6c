"""Quiet folders are looked at rarely, and changed ones at once."""

from __future__ import annotations

import os

from checkpoint.storage.folder_watch import BUSY_S, REST_S, FolderWatch


def test_a_folder_that_appears_or_changes_ends_the_rest(tmp_path):
    now = 0
    watch = FolderWatch([tmp_path / "requests"], lambda: now)

    def looks_within(seconds):
        nonlocal now
        looks = 0
        for _ in range(int(seconds)):
            now += 1
            looks += watch.is_due()
        return looks

    for change in (lambda folder: None, os.mkdir, lambda folder: os.utime(folder, (1, 1)), os.rmdir):
        change(tmp_path / "requests")
        assert looks_within(BUSY_S + 1) == BUSY_S + 1
        assert looks_within(10 * REST_S) == 10
