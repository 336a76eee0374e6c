"""What goes wrong with the machines of a club."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from actors.participant.storage.state_dir import KEPT
from checkpoint.format.names import CheckpointId
from orchestrator.club.backup import restore_backup
from tests.worlds.life.machine import Machine
from tests.worlds.life.story import Fault, Mishap
from tests.worlds.life.world import LifeWorld


def data_of(machine: Machine, checkpoint: str = "*", stage: int | None = None) -> list[Path]:
    """Return the data files that a machine keeps, of a checkpoint's folder and a stage or of all."""
    stages = "stage-*" if stage is None else f"stage-{stage:04}"
    return sorted((machine.folder / KEPT).glob(f"{checkpoint}/{stages}/*.distcp"))


class Mishaps:
    """Lets faults happen. Each method returns whether its fault was possible.

    Args:
        world: in which they happen.
        restored: is called with each machine whose person has restored a backup.
    """

    def __init__(self, world: LifeWorld, restored: Callable[[Machine], None]) -> None:
        self._world = world
        self._restored = restored
        self.damaged: dict[Path, bytes] = {}
        """The files with a flipped bit, and their contents."""

    def strike(self, fault: Fault, host: Machine) -> bool:
        """Let a fault happen now."""
        world = self._world
        machines = list(world.machines.values())
        if fault.mishap is Mishap.RESTORED:
            machines.remove(host)
        machine = host if fault.mishap is Mishap.HOST_RESTORED else machines[fault.who % len(machines)]
        world.tell(machine, f"FAULT: {fault}")
        match fault.mishap:
            case Mishap.POWER_CUT:
                self._switch_off(machine, fault.seconds)
            case Mishap.BLACKOUT:
                for one in machines:
                    self._switch_off(one, fault.seconds * world.kernel.rng.random())
            case Mishap.SHUTDOWN if machine.programs:
                for program in machine.programs:
                    program.interrupt()
                machine.off_until = world.now + fault.seconds
            case Mishap.SLEEP if machine.programs:
                machine.sleeps_until = world.now + fault.seconds
                if machine.home is not None:
                    world.pause(machine.home, fault.seconds)
            case Mishap.PARTITION if machine.peer:
                self.cut_off(machine, fault.seconds)
            case Mishap.FULL_DISK:
                world.full_disks.add(machine.name)
                world.kernel.after(fault.seconds, world.full_disks.discard, machine.name)
            case Mishap.COPIED:
                self._move(machine, fault.seconds)
            case Mishap.RESTORED | Mishap.HOST_RESTORED if machine.backups:
                self.restore(machine, machine.backups[0 if fault.is_oldest else -1], fault.seconds)
            case Mishap.DAMAGED if files := data_of(machine):
                self._switch_off(machine, fault.seconds)
                self._flip_a_bit(world.kernel.rng.choice(files))
            case _:
                return False
        return True

    def strike_keepers(self, fault: Fault, newest: CheckpointId, stage: int) -> bool:
        """Let one of the faults `IN_TRAINING` happen to the keepers of a checkpoint's stage."""
        keepers = [one for one in self._world.machines.values() if data_of(one, newest.folder, stage)]
        if len(keepers) != 2:
            return False
        # The stage is lost only if the machines that compute it are among those that lose their disks.
        keepers.sort(key=lambda one: one.runtime is None or one.runtime.spec.stage.index != stage)
        self._world.tell(keepers[0], f"FAULT: {fault} with {keepers[1].name}, at stage {stage} of {newest.folder}")
        self.restore(keepers[0], keepers[0].backups[-1], fault.seconds)
        if fault.mishap is Mishap.TWO_RESTORED:
            self.restore(keepers[1], keepers[1].backups[-1], fault.seconds)
        else:
            self._flip_a_bit(data_of(keepers[1], newest.folder, stage)[0])
        return True

    def restore(self, machine: Machine, backup: Path, seconds: float) -> None:
        """Lose a machine's disk, and do what `tessera restore` does on a new one."""
        self._switch_off(machine, seconds)
        shutil.rmtree(machine.disk)
        with machine.in_use():
            restore_backup(backup)
        for _, invariants in self._world.runs.values():
            invariants.not_saved(machine.peer)  # its vote may be older than what it has sent
        self._restored(machine)

    def _switch_off(self, machine: Machine, seconds: float) -> None:
        self._world.switch_off(machine, max(seconds, machine.off_until - self._world.now))

    def _move(self, machine: Machine, seconds: float) -> None:
        """Copy all files to a new machine, which takes the place of the old one."""
        self._switch_off(machine, seconds)
        old = machine.disk.rename(machine.disk.with_name("old machine"))
        shutil.copytree(old, machine.disk)
        shutil.rmtree(old)

    def cut_off(self, machine: Machine, seconds: float) -> None:
        """Take a machine's connection away for some time."""
        world = self._world
        others = [one.peer for one in world.machines.values() if one is not machine]
        number = world.network.partition([machine.peer], others, both=True)
        world.changed()
        world.kernel.after(seconds, world.network.heal, number)
        world.kernel.after(seconds, world.changed)

    def _flip_a_bit(self, path: Path) -> None:
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
        self.damaged[path] = bytes(data)

    def has_good_copy(self, machine: Machine, checkpoint: str, stage: int) -> bool:
        """Whether a machine has data of a stage, none of which has a flipped bit."""
        files = data_of(machine, checkpoint, stage)
        return bool(files) and not any(one in self.damaged and one.read_bytes() == self.damaged[one] for one in files)
