"""RDMA over Thunderbolt through MLX's jaccl backend, configured as `mlx.launch --backend jaccl` does it."""

import json
import os
import tempfile
from collections.abc import Sequence

import mlx.core as mx

from exo_cli.engine.core.rdma import DeviceMatrix
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.parallel.channels import MlxChannel


class JacclChannel(MlxChannel):
    """A channel over a full RDMA mesh."""

    def __init__(self, coordinator: str, devices: DeviceMatrix, rank: int) -> None:
        """Block until all ranks have met at `coordinator`, where rank 0 listens on TCP. Raises EngineError."""
        # Clear jaccl's inherited variables, with or without MLX_, which could change the topology or override ours.
        inherited = [name for name in os.environ if name.startswith(("JACCL_", "MLX_JACCL_"))]
        for variable in inherited:
            del os.environ[variable]
        with tempfile.NamedTemporaryFile("w", prefix="exo-rdma-", suffix=".json") as file:
            json.dump(devices, file)
            file.flush()
            settings = {"MLX_RANK": str(rank), "MLX_JACCL_COORDINATOR": coordinator, "MLX_IBV_DEVICES": file.name}
            os.environ.update(settings)
            try:
                group = mx.distributed.init(backend="jaccl", strict=True)
            except (RuntimeError, ValueError) as error:
                message = f"rank {rank} cannot join the RDMA group at {coordinator}: {error}"
                raise EngineError(message, "no_ring") from error
            finally:
                for variable in settings:
                    os.environ.pop(variable, None)
        super().__init__(group)

    def send(self, arrays: Sequence[mx.array], *, blocking: bool) -> None:
        """Always block: jaccl has one completion queue per peer, so a send must not overlap a receive."""
        super().send(arrays, blocking=True)
