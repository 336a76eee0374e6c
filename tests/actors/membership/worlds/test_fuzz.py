"""The short form of the fuzzer; the long one is `python -m tests.actors.membership.support.fuzz`."""

from __future__ import annotations

import pytest

from tests.actors.membership.support.fuzz import Fuzz


@pytest.mark.slow
def test_mutated_messages_never_add_an_unsigned_statement() -> None:
    for seed in (1, 2):
        fuzz = Fuzz(seed)
        for _ in range(15_000):
            fuzz.one()
        fuzz.check()
        assert fuzz.refused > 1000
        assert fuzz.accepted > 1000
        assert fuzz.changes > 10, "the fuzzer reaches too little"
        assert fuzz.target.refused["bad-signature"] + fuzz.target.refused["uncertified"] > 500


@pytest.mark.parametrize("seed", [5, 6])
def test_the_fuzzer_catches_a_core_that_does_not_verify(seed: int) -> None:
    fuzz = Fuzz(seed)
    signer = fuzz.target._context.signer
    signer._check = lambda signer, body, signature: None  # type: ignore[method-assign]
    try:
        for _ in range(15_000):
            fuzz.one()
    except AssertionError as error:
        assert "never signed" in str(error)
    else:
        raise AssertionError("a core that verifies nothing was not caught")
