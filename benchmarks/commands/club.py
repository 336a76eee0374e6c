"""The commands with which a member works on a club's files. The club is a stored one with two versions."""

from __future__ import annotations

import argparse
import json
import re
import shutil
from pathlib import Path

from benchmarks.commands.inputs import RELEASES
from benchmarks.commands.terminal import SIZES, terminal
from benchmarks.testbed.netlab.club import CONSENT, HANGS_S

CONVERSATIONS = (4, 4_000)


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times."""
    shutil.unpack_archive(RELEASES / "e267680" / "club-two-versions.tar.xz", folder, filter="tar")
    home = folder / "Bo"
    state = home / ".local" / "state"
    with terminal(home, "club", options) as shell:
        shell.repeat(["versions"])
        for size, count in zip(SIZES, CONVERSATIONS, strict=True):
            pairs = ({"prompt": f"Cook {number}?", "completion": f"Ladle {number}."} for number in range(count))
            (home / f"{size}.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
            shell.once("contribute", f"{size}.jsonl", size=size)
        shell.once("pause")
        shell.once("resume")
        shell.once("keys", "new", "laptop")
        shell.repeat(["keys", "list"])
        shell.once("keys", "revoke", "laptop")
        shell.user.run("keys", "new", "phone")
        shell.once("trustee", "grant", "club", "--tokens", "100")
        shell.user.spawn(["trustee", "approve"], "waiting.txt").wait(HANGS_S)
        shell.once("trustee", "refuse", CONSENT.findall(shell.user.said("waiting.txt"))[0])
        shell.once("trustee", "withdraw", _code_in(shell.once("trustee", "remove", "Ada")))
        shell.user.run("trustee", "withdraw", _code_in(shell.once("trustee", "forget", "1")))
        shell.user.run("trustee", "withdraw", _code_in(shell.once("trustee", "rule", "trustees")))
        shell.once("backup", "keys.backup", "--keys-only", size="small")
        shell.once("backup", "whole.backup", size="large")
        for size, file in zip(SIZES, ("keys.backup", "whole.backup"), strict=True):
            shutil.rmtree(state)
            shell.once("restore", file, size=size)
        shell.once("keys", "confirm", "phone")
        shutil.rmtree(state / "tessera" / "trustees")
        shell.once("trustee", "join")
    return shell.figures


def _code_in(printed: str) -> str:
    return str(re.findall(r"Its code is (\S+)\.", printed)[0])
