"""TorchTitan's trainer, of which one rank of replica_1 dies at chosen points: DEATHS = "RANK:PLACE ...", one per
incarnation."""

import gc
import os
import signal
import sys
import time
from pathlib import Path

from torchft_plus.titan import preload  # noqa: F401 - The session can be imported after it.
from torchft_plus.titan.__main__ import main
from torchft_plus.titan.training.session import Session

FOLDER = Path(os.environ["TORCHFT_PLUS_EVENTS"]).parent
join = Session.join


def join_and_arm(session: Session) -> None:
    join(session)
    models = sum(type(one) is Session for one in gc.get_objects())
    shapes = [one.shape for part in session.port.model_parts for one in part.parameters()]
    held = sum(
        getattr(one, "_is_param", False) for one in gc.get_objects() if type(one).__name__ == "DTensor"
    )
    session.manager.events.emit("held", trainers=models, parameters=held, own=len(shapes))
    optimizer = next(iter(session.port.optimizers))

    def slow_down_while_alone(*_: object) -> None:
        """Leave steps for the other group, however long its return takes."""
        if os.environ["REPLICA_ID"] == "replica_0" and session.manager.num_participants() == 1:
            time.sleep(2)

    optimizer.register_step_pre_hook(slow_down_while_alone)
    deaths = os.environ["DEATHS"].split()[len(list(FOLDER.glob("died-*"))) :]
    rank, _, place = "".join(deaths[:1]).partition(":")
    if (os.environ["REPLICA_ID"], os.environ["RANK"]) != ("replica_1", rank):
        return
    contributions = set()

    def die(*_: object) -> None:
        outcome = session.manager.last_outcome  # A returning group computes before it contributes.
        if outcome is not None and outcome.contributed:
            contributions.add(outcome.head.step)
        if contributions:
            (FOLDER / f"died-{os.getpid()}").touch()
            if place == "exception":
                raise RuntimeError("a batch is broken")
            os.kill(os.getpid(), signal.SIGKILL)

    layer = next(iter(session.port.model_parts[0].layers.values()))
    if place == "optimizer":
        optimizer.register_step_pre_hook(die)
    elif place == "backward":
        layer.register_forward_hook(lambda module, given, output: output.register_hook(die) and None)
    else:
        layer.register_forward_pre_hook(die)


Session.join = join_and_arm
sys.exit(main())
