"""Folders and settings come back from a unit file when it is read by the rules of systemd.syntax(7)."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from orchestrator.config.run_config import ConfigError
from orchestrator.tickets.joining import background

IN_NAMES = "ab n%$\\'\";#{}~é世"


def unit_of(folder, words, program="/opt/50% off/python"):
    with (
        mock.patch.multiple(sys, platform="linux", executable=program, orig_argv=["python", "host", *words]),
        mock.patch.object(Path, "cwd", lambda: Path(folder)),
    ):
        return background.service_unit("club")


def setting(unit, name):
    """A backslash joins lines, and spaces around a value are dropped."""
    (value,) = re.findall(f"^{name}=([^\n\r]*)", unit.replace("\\\n", " "), re.MULTILINE)
    return value.strip(" \t")


def expanded(text, sign):
    """Only the doubled sign stands for itself."""
    return re.sub(f"(?s){re.escape(sign)}.?", lambda one: sign if one[0] == 2 * sign else "REPLACED", text)


def words_in(command):
    """Escapes count within both kinds of quotes, and a bare semicolon would begin another command."""
    for word in re.findall(r"""(?:'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|[^ \t'"])+""", command):
        assert word != ";"
        plain = re.sub(r"""'([^']*)'|"([^"]*)\"""", lambda one: one[1] or one[2] or "", word).encode()
        plain = re.sub(rb"\\(?:x(..))?", lambda one: bytes.fromhex(one[1].decode()) if one[1] else b"ESCAPE", plain)
        yield expanded(expanded(os.fsdecode(plain), "%"), "$")


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.text(IN_NAMES, min_size=1, max_size=6), st.lists(st.text(IN_NAMES + "\n\r\t\x1b", max_size=8), max_size=3))
@example("My%20Club", ["data.source=texts\\new\\chats.jsonl"])
@example("50%off", ["a=two\nlines", ";"])
@example("ends ", ["caf\udce9"])
@example("ends\\", ["${HOME}"])
def test_a_folder_and_settings_reach_systemd_unchanged(name, words):
    unit = unit_of(f"/home/{name}", words)
    assert Path(expanded(setting(unit, "WorkingDirectory"), "%")) == Path(f"/home/{name}")
    assert list(words_in(setting(unit, "ExecStart"))) == ["/opt/50% off/python", "host", *words]


@pytest.mark.parametrize(
    ("folder", "program"), [("/a\nb", "/python"), ("/caf\udce9", "/python"), ("/", "/it's/python")]
)
def test_a_path_that_a_unit_cannot_hold_is_refused(folder, program):
    with pytest.raises(ConfigError, match="systemd"):
        unit_of(folder, [], program)
