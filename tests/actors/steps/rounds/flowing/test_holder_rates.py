"""The rates by which holders get chunks."""

from __future__ import annotations

from actors.steps.rounds.flowing.holder_rates import HolderRates


def rounds(rates, measured):
    found = []
    for rate in measured:
        found.append(rates.rate("holder", rate, 16))
        assert rates.rate("holder", rate, 16) == found[-1]  # an average that resumes is no further round
        rates.end_round()
    return found


def test_a_rate_grows_slowly_and_falls_at_once():
    assert rounds(HolderRates(), [200, 200, 200, 36, 200, 8, 200]) == [32, 40, 50, 36, 45, 8, 32]


def test_a_holder_that_was_late_begins_again():
    rates = HolderRates()
    rounds(rates, [200] * 4)
    rates.rate("holder", 200, 16)
    rates.was_late("holder")
    rates.end_round()
    assert rounds(rates, [200]) == [32]
