"""The records of a stream arrive as they were sent or not at all, and their encryption leaves the GIL free."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from itertools import islice

import pytest

from actors.transport.connections.messages import StreamHello
from actors.transport.streams import records
from actors.transport.streams.records import MAX_RECORD_BYTES, TAG_BYTES, RecordSocket, new_secret
from actors.transport.wire.errors import WireError

ANN = b"a" * 32
BOB = b"b" * 32
TEXTS = [b"record 0", b"record 1", b"record 2"]


class Wire:
    """In place of a socket. It returns a few bytes at a time, as a read does that a signal interrupts."""

    def __init__(self, arriving: bytes = b"") -> None:
        self.writes: list[bytes] = []
        self._arriving = arriving

    def sendall(self, data: memoryview) -> None:
        self.writes.append(bytes(data))

    def recv_into(self, buffer: memoryview, nbytes: int, flags: int) -> int:
        count = min(nbytes, 5, len(self._arriving))
        buffer[:count] = self._arriving[:count]
        self._arriving = self._arriving[count:]
        return count


def sealed(secret: bytes, texts: Sequence[bytes] = TEXTS) -> list[bytes]:
    sender = RecordSocket(Wire(), secret, new_secret())
    for text in texts:
        sender.send(text)
    return sender.sock.writes


def accepted_by_bob(arriving: Sequence[bytes]) -> list[bytes]:
    receiver = RecordSocket(Wire(b"".join(arriving)), BOB, ANN)
    accepted = []
    with pytest.raises(ConnectionResetError):
        while True:
            accepted.append(bytes(receiver.receive(len(TEXTS[0]))))
    return accepted


def test_records_arrive_in_order_and_the_wire_shows_nothing_of_them() -> None:
    assert accepted_by_bob(sealed(ANN)) == TEXTS
    assert b"record" not in b"".join(sealed(ANN))


@pytest.mark.parametrize(("order", "good"), [((1, 0, 2), 0), ((0, 0, 1), 1), ((0, 2), 1), ((0, 1, 0), 2)])
def test_a_record_that_is_moved_repeated_or_left_out_ends_the_stream(order: tuple[int, ...], good: int) -> None:
    sent = sealed(ANN)
    assert accepted_by_bob([sent[number] for number in order]) == TEXTS[:good]


def test_a_change_or_a_cut_at_any_byte_ends_the_stream_before_that_record() -> None:
    sent = b"".join(sealed(ANN))
    for at in range(len(sent)):
        before = TEXTS[: at // (len(TEXTS[0]) + TAG_BYTES)]
        assert accepted_by_bob([sent[:at]]) == before
        assert accepted_by_bob([sent[:at], bytes([sent[at] ^ 1]), sent[at + 1 :]]) == before


def test_records_of_the_other_direction_or_another_connection_are_refused() -> None:
    assert accepted_by_bob(sealed(BOB)) == []
    assert accepted_by_bob(sealed(new_secret())) == []


def test_keys_change_and_no_nonce_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "RECORDS_PER_KEY", 2)
    sent = sealed(ANN, [TEXTS[0]] * 7)
    assert len(set(sent)) == 7
    assert accepted_by_bob(sent) == [TEXTS[0]] * 7
    assert accepted_by_bob(sent[:2] * 2) == [TEXTS[0]] * 2
    monkeypatch.setattr(records, "AESGCM", lambda key: key)
    keys, nonces = zip(*islice(records._ciphers(ANN), 7), strict=True)
    assert (len(set(keys)), len(set(nonces))) == (4, 7)


@pytest.fixture
def sock() -> Iterator[socket.socket]:
    with socket.socket() as unconnected:
        yield unconnected


@pytest.mark.parametrize("secret", [b"", b"short", ANN])
def test_a_peer_needs_a_whole_secret_of_its_own(sock: socket.socket, secret: bytes) -> None:
    with pytest.raises(WireError, match="secret of its own"):
        RecordSocket.after_hellos(sock, ANN, secret)


def test_a_log_of_a_hello_has_no_secret() -> None:
    assert ANN.decode() not in repr(StreamHello("token", sends=True, secret=ANN))


@pytest.mark.parametrize("direction", ["encrypt", "decrypt"])
def test_other_threads_run_while_a_record_is_encrypted_or_decrypted(direction: str) -> None:
    """Version 47 of `cryptography` kept the GIL, so that all streams together had one core."""
    text = bytes(MAX_RECORD_BYTES)
    (record,) = sealed(ANN, [text])
    cipher, nonce = next(records._ciphers(ANN))
    may_run = threading.Event()
    has_run = threading.Event()
    other = threading.Thread(target=lambda: may_run.wait() and has_run.set())
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)  # only a call that releases the GIL lets the other thread run
    try:
        other.start()
        may_run.set()
        deadline = time.monotonic() + 60
        while not has_run.is_set() and time.monotonic() < deadline:
            if direction == "encrypt":
                cipher.encrypt_into(nonce, text, None, bytearray(len(record)))
            else:
                cipher.decrypt_into(nonce, record, None, bytearray(len(text)))
        assert has_run.is_set()
    finally:
        sys.setswitchinterval(interval)
        other.join()
