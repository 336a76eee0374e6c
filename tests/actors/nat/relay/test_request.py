"""A request for a relayed connection: all that a stranger may send instead of it is refused."""

from __future__ import annotations

import asyncio
from typing import Any

import msgpack
import pytest

from actors.nat.relay.request import MAX_BODY, RelayRequest, read_request
from actors.transport.connections.acceptor import RELAY_BYTE
from tests.actors.nat.relay.sockets import connected

SENDER, TO, TOKEN, SIGNATURE = b"s" * 32, b"t" * 32, b"k" * 16, b"g" * 64
VALID: list[Any] = ["run", SENDER, TO, TOKEN, "10.0.0.7:900"]


def received(*parts: bytes, valid: bool = True, seconds: float = 60.0) -> RelayRequest | None:
    """Return what is read when these parts arrive one after the other, and then nothing more."""

    async def run() -> RelayRequest | None:
        there, here = connected()
        with there, here:
            reading = asyncio.ensure_future(read_request(here, lambda *signed: valid, seconds))
            for part in parts:
                await asyncio.get_running_loop().sock_sendall(there, part)
                await asyncio.sleep(0)
            if seconds > 1:
                there.shutdown(1)
            return await reading

    return asyncio.run(run())


def encoded(body: bytes) -> bytes:
    return RELAY_BYTE + len(body).to_bytes(2, "big") + body + SIGNATURE


@pytest.mark.parametrize("to", [TO.hex(), ""], ids=["a call", "an answer"])
def test_a_request_arrives_as_it_was_sent_also_in_pieces(to: str) -> None:
    request = RelayRequest("run", SENDER.hex(), to, TOKEN.hex(), "10.0.0.7:900")
    signed: list[bytes] = []
    data = request.encode(lambda body: signed.append(body) or SIGNATURE)  # type: ignore[func-returns-value]
    assert received(data) == request
    assert received(*(data[place : place + 1] for place in range(len(data)))) == request
    assert received(data, valid=False) is None
    assert signed[0].startswith(b"tessera/relay/") and signed[0].endswith(data[3:-64]), "it is signed for this use only"


@pytest.mark.parametrize(
    ("place", "value"),
    [
        (0, b"run"),
        (1, SENDER[:-1]),
        (1, SENDER.hex()),
        (2, TO + b"t"),
        (2, TO[:1]),
        (3, TOKEN[:-1]),
        (3, 7),
        (4, b"10.0.0.7:900"),
        (4, None),
    ],
)
def test_a_request_with_a_wrong_value_is_refused(place: int, value: object) -> None:
    assert received(encoded(msgpack.packb([*VALID[:place], value, *VALID[place + 1 :]]))) is None


def test_other_bytes_are_refused() -> None:
    for body in (msgpack.packb(VALID[:-1]), msgpack.packb([*VALID, 1]), msgpack.packb(5), b"\xc1", b"\x91" * 200, b""):
        assert received(encoded(body)) is None
    whole = encoded(msgpack.packb(VALID))
    assert received(whole) is not None
    assert received(whole[:-1]) is None, "it ends too early"
    assert received(whole[:-1], seconds=0.01) is None, "the rest does not come in time"


def test_a_request_has_a_greatest_length() -> None:
    fill = MAX_BODY - len(msgpack.packb([*VALID[:4], "x" * 99])) + 99
    longest = msgpack.packb([*VALID[:4], "x" * fill])
    assert len(longest) == MAX_BODY
    assert received(encoded(longest)) is not None
    assert received(encoded(msgpack.packb([*VALID[:4], "x" * (fill + 1)]))) is None
