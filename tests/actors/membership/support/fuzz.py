"""A fuzzer for the membership core: real messages of a small mesh, mutated by a seed.

python -m tests.actors.membership.support.fuzz --messages 1000000 --seed 1

It looks for exceptions, for growing memory, and for state that no member ever signed.
"""

from __future__ import annotations

import argparse
import hashlib
import random
import sys
import time
from pathlib import Path
from typing import Any

import msgpack

from actors.membership.probe import MAX_RELAYS
from actors.membership.state.events import Leave, Received, Send, Tick, Update
from actors.membership.state.messages import Message, decode, encode
from actors.membership.state.statements import Evidence, FailureState, RefusedError, StatementSigner
from actors.membership.statement_handler import MAX_UNPROVEN
from tests.actors.membership.support.helpers import RUN, SmallMesh

MEMBERS = 8
MAX_REAL_MESSAGES = 400
"""Messages that are mutated."""
_NUMBERS = (0, 1, -1, 2, 31, 127, 128, 255, 1 << 31, (1 << 62) - 1, 1 << 62, (1 << 63) - 1, (1 << 64) - 1)


class Fuzz:
    """Sends bytes to one core, `target`, in the name of authenticated peers."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.accepted = self.refused = self.changes = 0
        self.mesh = SmallMesh(MEMBERS, seed=seed)
        self.pool = self._real_messages()
        self.target = self.mesh.cores[0]
        self.peers = [*self.mesh.numbers, self.rng.randbytes(32).hex()]
        self.now = self.mesh.now

    def _real_messages(self) -> list[bytes]:
        """Return messages from a mesh in which members fall silent, return, change their record and leave."""
        seen: list[bytes] = []

        def keep(message: Message) -> bool:
            seen.append(encode(message))
            return True

        mesh = self.mesh
        mesh.run(2, keep)
        mesh.silent.add(3)
        mesh.run(12, keep)
        mesh.silent.clear()
        mesh.give(2, Update({"throughput": 5.0}))
        mesh.run(8, keep)
        mesh.give(7, Leave())
        mesh.run(3, keep)
        self.rng.shuffle(seen)
        kinds: dict[int, list[bytes]] = {}
        for data in seen:
            kinds.setdefault(data[1], []).append(data)
        share = max(1, MAX_REAL_MESSAGES // len(kinds))
        return [data for group in kinds.values() for data in group[:share]]

    # Mutations

    def bytes_of(self) -> bytes:
        """Return the next message."""
        rng = self.rng
        data = rng.choice(self.pool)
        kind = rng.randrange(10)
        if kind == 0:
            return rng.randbytes(rng.randrange(200))
        if kind < 4:
            return self._flip(data)
        if kind < 8:
            return self._rewrite(data)
        if kind == 8:
            other = rng.choice(self.pool)
            return data[: rng.randrange(len(data))] + other[rng.randrange(len(other)) :]
        return data

    def _flip(self, data: bytes) -> bytes:
        rng, changed = self.rng, bytearray(data)
        for _ in range(rng.choice((1, 1, 2, 8))):
            place = rng.randrange(len(changed))
            action = rng.randrange(4)
            if action == 0:
                changed[place] ^= 1 << rng.randrange(8)
            elif action == 1:
                changed[place] = rng.randrange(256)
            elif action == 2 and len(changed) > 1:
                del changed[place]
            else:
                changed.insert(place, rng.randrange(256))
        return bytes(changed)

    def _rewrite(self, data: bytes) -> bytes:
        """A well-formed message with other numbers, identities or statements."""
        values: list[Any] = msgpack.unpackb(data)
        place = self.rng.randrange(len(values))
        values[place] = self._other(values[place])
        packed: bytes = msgpack.packb(values)
        return packed

    def _other(self, value: Any) -> Any:
        rng = self.rng
        if rng.random() < 0.1:
            return rng.choice((None, "x", 1.5, [], [[]], True, b""))
        if isinstance(value, bool):
            return not value
        if isinstance(value, int):
            return rng.choice((*_NUMBERS, value + 1, max(0, value - 1)))
        if isinstance(value, bytes):
            return self._flip(value) if value and rng.random() < 0.7 else value * rng.randrange(3)
        if isinstance(value, list):
            return self._statements(value)
        return value

    def _statements(self, wires: list[bytes]) -> list[bytes]:
        """Statements of other members: valid, forged, truncated and repeated."""
        rng = self.rng
        makers = (self._valid, self._forged, self._spliced, self._nonsense)
        made = [rng.choice(makers)() for _ in range(rng.randrange(1, 4))]
        return [*wires, *made] * rng.choice((1, 1, 1, 2, 30))

    def _valid(self) -> bytes:
        """A statement that its signer may make: another record, a suspicion or a death."""
        rng, mesh = self.rng, self.mesh
        about, signer = rng.sample(range(MEMBERS), 2)
        subject = self.target.records[mesh.peer(about)]
        incarnation = subject.incarnation + rng.choice((-1, 0, 0, 1, 1))
        if rng.random() < 0.5 and incarnation >= 0:
            return mesh.signer(about).sign_record(mesh.members[about], 1, incarnation).wire
        state, evidence = rng.choice(list(FailureState)), rng.choice(list(Evidence))
        incarnation = rng.choice((max(0, incarnation), max(0, incarnation), (1 << 62) - 1))
        return mesh.signer(signer).sign_failure(subject.peer_id, incarnation, state, evidence, mesh.peer(signer)).wire

    def _forged(self) -> bytes:
        """A statement in the name of another member."""
        rng, mesh = self.rng, self.mesh
        signer, victim = rng.sample(range(MEMBERS), 2)
        signer: StatementSigner = mesh.signer(signer)
        incarnation = rng.choice(_NUMBERS[3:9])
        if rng.random() < 0.5:
            return signer.sign_record(mesh.members[victim], 1, incarnation).wire
        about, state = mesh.peer(rng.randrange(MEMBERS)), rng.choice(list(FailureState))
        return signer.sign_failure(about, incarnation, state, Evidence.SILENT, mesh.peer(victim)).wire

    def _spliced(self) -> bytes:
        """The body of one record with the signature of another."""
        parts = [msgpack.unpackb(self.rng.choice(self.mesh.cores).record.wire) for _ in range(2)]
        parts[0][2] = parts[1][2]
        packed: bytes = msgpack.packb(parts[0])
        return packed

    def _nonsense(self) -> bytes:
        return self.rng.randbytes(self.rng.choice((0, 5, 100, 4096, 4097)))

    # Running

    def one(self) -> None:
        """Send one message, and check what it changed."""
        data, before = self.bytes_of(), self._state()
        self.now += self.rng.random() * 0.01
        try:
            message = decode(data)
        except RefusedError:
            self.refused += 1
        else:
            self.accepted += 1
            self._handle(Received(self.rng.choice(self.peers), message))
            if self._state() != before:
                self.changes += 1
                self.check(data)
        if self.target.next_deadline() <= self.now:
            self._handle(Tick())

    def _handle(self, event: Any) -> None:
        for effect in self.target.handle(self.now, event):
            if isinstance(effect, Send) and self.rng.random() < 0.01:
                encode(effect.message)

    def _state(self) -> tuple[object, ...]:
        core = self.target
        return core.view_hash, len(core.records), len(core.departed), len(core.suspicions), core.record.incarnation

    def check(self, data: bytes = b"") -> None:
        """Check that the claimed signer signed every statement that the target holds."""
        core = self.target
        wires = [record.wire for record in core.records.values()]
        wires += [departure.statement.wire for departure in core.departed.values() if departure.statement is not None]
        wires += [suspicion.statement.wire for suspicion in core.suspicions.values()]
        for wire in wires:
            if not self._signed(wire):
                raise AssertionError(f"the core holds a statement that its signer never signed, after {data.hex()}")
        self._bounds()

    def _signed(self, wire: bytes) -> bool:
        """Return whether the claimed signer signed a statement; computed without the code under test."""
        kind, body, signature, *_ = msgpack.unpackb(wire)
        speaker = msgpack.unpackb(body)[0 if kind == 1 else 4].hex()
        domain = hashlib.blake2b(f"tessera {RUN}".encode(), digest_size=16).digest()
        tag = hashlib.blake2b(domain + body, key=self.mesh.secrets[speaker], digest_size=64).digest()
        return bool(tag == signature)

    def _bounds(self) -> None:
        core: Any = self.target
        context, prober, push_pull = core._context, core._prober, core._push_pull
        sizes = {
            "records": (len(core.records), MEMBERS),
            "broadcasts": (len(context.broadcasts), MEMBERS * (MEMBERS + 1)),
            "relayed": (len(prober._relays), MAX_RELAYS),
            "probes": (len(prober._probes), MEMBERS + 1),
            "views": (len(push_pull.views), MEMBERS),
            "differs": (len(push_pull._differences), MEMBERS),
            "reasons": (len(context.refused), 12),
            "unproven": (len(core._statements._unproven), MAX_UNPROVEN),
            "cache": (len(context.signer.cache), 4096),
            "ring": (len(prober._order), 4 * MEMBERS),
        }
        over = {name: size for name, (size, limit) in sizes.items() if size > limit}
        assert not over, f"grown beyond bounds: {over}"


def resident_mib() -> float:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / (1 << 20)


def main() -> int:
    """Run the fuzzer and print what it saw."""
    parser = argparse.ArgumentParser(description="Mutated messages for the membership core.")
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    fuzz, began, early = Fuzz(given.seed), time.monotonic(), 0.0
    for number in range(given.messages):
        fuzz.one()
        if number == given.messages // 10:
            early = resident_mib()
    fuzz.check()
    grown = resident_mib() - early
    sys.stdout.write(
        f"{given.messages} messages in {time.monotonic() - began:.0f} s: {fuzz.refused} refused as a whole, "
        f"{fuzz.accepted} accepted, {fuzz.changes} changed the view, all of them signed; "
        f"memory grew by {grown:.1f} MiB in the last nine tenths; statements refused: {dict(fuzz.target.refused)}\n"
    )
    return 0 if grown < 16 else 1


if __name__ == "__main__":
    sys.exit(main())
