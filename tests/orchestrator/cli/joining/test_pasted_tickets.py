"""A ticket is found in whatever was pasted, used in its clean form, and never repeated."""

import random
import re
import sys
import textwrap
import zlib

import pytest

from orchestrator.cli.main import main
from orchestrator.cli.parser import parse_arguments
from orchestrator.environment.arguments.pasted_ticket import with_clean_ticket, wrapped
from orchestrator.tickets.joining.background import service_unit

TICKETS = [wrapped(zlib.compress(random.Random(size).randbytes(size))) for size in range(1000, 1012)]
PASTED = {
    "wrapped by mail": lambda ticket: ["\r\n> ".join(textwrap.wrap(ticket, 72))],
    "split by the shell": lambda ticket: textwrap.wrap(ticket, 72),
    "split before hyphens": lambda ticket: re.split("(?=-)", ticket),
    "a full stop": lambda ticket: [f"{ticket}."],
    "in a sentence": lambda ticket: [f"Run `tessera join {ticket}`, and have fun"],
    "invisible": lambda ticket: ["\ufeff" + "\u200b\xad".join(textwrap.wrap(ticket, 7))],
    "typeset": lambda ticket: ["“T" + ticket[1:].replace("--", "—").replace("-", "\u2011").replace("_", r"\_") + "”"],
    "quoted-printable": lambda ticket: ["=\n".join(textwrap.wrap(ticket, 75))],
}


@pytest.mark.parametrize("form", PASTED)
@pytest.mark.slow
def test_a_pasted_ticket_becomes_the_clean_one(form):
    for ticket in TICKETS:
        given = ["--up", "10Mbps", *PASTED[form](ticket), "--service", "local.threads=2"]
        options = parse_arguments(["join", *with_clean_ticket(given)])
        assert (options.ticket, options.up, options.service, options.set) == (ticket, "10", True, ["local.threads=2"])


def test_options_inside_a_pasted_line_hold():
    line = f"tessera join {TICKETS[0]} --hours 22-7"
    assert with_clean_ticket([line]) == [TICKETS[0], "--hours", "22-7"]


def test_a_service_names_a_file_with_the_clean_ticket(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    pasted = PASTED["wrapped by mail"](TICKETS[0])
    monkeypatch.setattr(sys, "orig_argv", ["python", "tessera", "join", *pasted, "--service"])
    unit = service_unit("a-run")
    (stored,) = tmp_path.glob("tessera/tickets/*")
    assert f"tessera join --ticket-file={stored}\n" in unit
    assert stored.read_text() == TICKETS[0]


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        (["join", *re.split("(?=-)", TICKETS[0][:-9])], "damaged"),
        (["doctor", *textwrap.wrap(TICKETS[0][:-9], 72)], "damaged"),
        (["join", *TICKETS[:2]], "2 tickets"),
        (["status", TICKETS[0]], "is for `tessera join`"),
        ([TICKETS[0]], "is for `tessera join`"),
    ],
)
def test_no_message_repeats_a_ticket(given, cause, capfd):
    assert main(given) == 2
    said = "".join(capfd.readouterr())
    assert cause in said
    assert not any(TICKETS[0][at : at + 12] in said for at in range(len(TICKETS[0]) - 12))
