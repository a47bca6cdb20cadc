"""What a node is started with, and the words of a command line that start one with the same."""

from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.core.models.weight_files import TRUST

PREFIXES = "--prefixes"
"""The option of a runner: a folder, and how many bytes it may hold."""
CPU_DTYPE, CPU_DTYPES = "--cpu-dtype", ("stored", "float32")
"""The option of a node and of its runners, and what it can be."""


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """What `exo node start` was told. Of placements made here: `engine` (None: as it suits), `keep_alive_seconds`.

    `trusts_code`: runners here may run code that comes with a model. `prefixes_bytes`: so much of conversations may be
    left on disk. Nothing else than this can say so. `cpu_dtype`: how weights are held on a CPU (None: as it suits).
    `advertise`: where others reach this node, if that is not where it listens.
    `votes`: whether it has a say in who is master. `strict`: a cluster that it founds needs most of its voters.
    `beacon`: whether nodes with the same secret are looked for; `interfaces`: where, by name or address (none: on all).
    `chaos`: the faults that it puts on what it hears and asks, in the words of `net/faults.py`.
    """

    listen: str | None = None
    advertise: str | None = None
    peers: tuple[str, ...] = ()
    name: str | None = None
    solo: bool = False
    engine: str | None = None
    keep_alive_seconds: int | None = None
    fsync: bool = True
    record: Path | None = None
    share: bool = True
    trusts_code: bool = False
    prefixes_bytes: int = 0
    cpu_dtype: str | None = None
    votes: bool = True
    strict: bool = False
    beacon: bool = True
    interfaces: tuple[str, ...] = ()
    chaos: str | None = None

    @property
    def words(self) -> list[str]:
        """The options of that command, but for `solo`."""
        kept = self.keep_alive_seconds
        given = {
            "--listen": self.listen,
            "--advertise": self.advertise,
            "--name": self.name,
            "--engine": self.engine,
            "--record": self.record,
            "--chaos": self.chaos,
            "--save-prefixes": f"{self.prefixes_bytes}B" if self.prefixes_bytes else None,
            CPU_DTYPE: self.cpu_dtype,
            "--keep-alive": kept if kept is None else f"{kept}s" if kept else "forever",
        }
        switches = {
            "--no-fsync": not self.fsync,
            "--no-share": not self.share,
            "--no-beacon": not self.beacon,
            "--no-vote": not self.votes,
            "--strict": self.strict,
            TRUST: self.trusts_code,
        }
        return [
            *(switch for switch, is_on in switches.items() if is_on),
            *(f"{option}={value}" for option, value in given.items() if value is not None),
            *(f"--peer={peer}" for peer in self.peers),
            *(f"--interface={each}" for each in self.interfaces),
        ]

    def runner_words(self, prefixes: Path) -> list[str]:
        """What each runner here is told on its own command line; `prefixes` is the folder for what it leaves."""
        saves = [PREFIXES, str(prefixes), str(self.prefixes_bytes)] if self.prefixes_bytes else []
        held = [CPU_DTYPE, self.cpu_dtype] if self.cpu_dtype else []
        return [*([TRUST] if self.trusts_code else []), *saves, *held]
