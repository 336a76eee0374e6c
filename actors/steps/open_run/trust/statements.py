"""What members have lately said about each other, kept for the judge. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.steps.core.fault_kinds import Fault

STATEMENT_ROUNDS = 4
"""A statement waits this many rounds for a second witness. Over a longer time, unrelated mishaps would add up."""


@dataclass
class Charge:
    """The statements that one member has had one kind of fault."""

    witnesses: dict[str, int] = field(default_factory=dict)
    """Witness -> the rounds for which its statement still counts."""
    costly: set[str] = field(default_factory=set)
    """The witnesses whose statements have cost the run something in this round."""
    is_confirmed: bool = False


class Statements:
    """The open charges. Only the judge reads and writes them."""

    def __init__(self) -> None:
        self.charges: dict[tuple[str, Fault], Charge] = {}

    def add(self, witness: str, subject: str, fault: Fault) -> Charge:
        """Note a statement, and return the charge to which it belongs."""
        charge = self.charges.setdefault((subject, fault), Charge())
        charge.witnesses[witness] = STATEMENT_ROUNDS
        return charge

    def end_round(self) -> None:
        """Forget old statements. A confirmed charge has had its effect, and must not lend weight to later ones."""
        for key, charge in list(self.charges.items()):
            charge.witnesses = {witness: left - 1 for witness, left in charge.witnesses.items() if left > 1}
            charge.costly.clear()
            if charge.is_confirmed or not charge.witnesses:
                del self.charges[key]
