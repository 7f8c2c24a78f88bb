"""The checks before a rank's first step, and its report that it is ready for a quorum."""

from __future__ import annotations

import logging
import socket

import xxhash

from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.job import single_use
from torchft_plus.core.manager.job.peers.group_index import refuse_split_if_alone
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.job.skipped_data import SkippedData
from torchft_plus.core.manager.protocol.microbatches import common_policy
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.start import fixed_settings, identity, same_program
from torchft_plus.core.manager.start.memory_table import memory_table
from torchft_plus.core.manager.training.outcome import (
    ManagerError,
    RegistrationError,
)
from torchft_plus.core.manager.training.spike_support import prepare_reductions
from torchft_plus.core.process import loaded_program, scaling, standby
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)


def report_ready(job: JobServices, runtime: Runtime) -> None:
    """Check this rank's set-up, and tell its leader that it is ready for a quorum.

    Call on all ranks, once everything is registered and loaded. A standby waits here until it takes over.
    """
    if job.status.windowed and job.step.data:
        raise ManagerError(
            "this data loader gives one batch per committed step, but a DiLoCo or LocalSGD window needs many: use "
            "DistributedSampler, and pass finish_step(positions=...) to keep the data position"
        )
    refuse_split_if_alone(scaling.widest_untracked_split(), runtime.settings.replica_id)
    _refuse_unregistered(job)
    prepare_reductions(job.status.attached, runtime.settings.on_spike)
    job.parts.get(SkippedData).adopt()
    runtime.readers.seek_now()
    runtime.prepare_recoveries(job.status.windowed)
    note_training_thread()
    # Every rank builds the table, whatever its log level, because a script's state_dict may be a collective.
    logger.info("%s", memory_table(job.state, job.status.attached, runtime.catch_up.max_bytes))
    job.differences.training_begins(runtime.loop.core.batch, job.status.windowed)
    ready = _ready_report(job, runtime)
    if runtime.settings.version:
        fixed_settings.check(runtime.settings, job.state, ready)
    loaded_program.note_modules()
    same_program.check(
        runtime.settings, job.differences.accepted, runtime.events, job.resuming.peers_hold_state
    )
    if isinstance(runtime.control_thread, LeaderControlThread):
        runtime.control_thread.identity = identity.describe(
            runtime.settings, job.peers.output_folder, job.peers.checkpoint_folders, job.differences.accepted
        )
        runtime.control_thread.starting_groups = job.peers.starting_groups
    if standby.is_waiting():
        runtime.stand_by(ready, standby.wait)
    else:
        runtime.control_thread.report(pb.RankFrame(ready=ready))
    job.status.started = True
    single_use.note_training(runtime.settings, job.writer.role)
    job.events.report_lost_state(attributes_of(job.state).take_unrestored())
    scaling.report_untracked_splits(runtime.events)
    same_program.report(runtime.settings, runtime.events)


def _refuse_unregistered(job: JobServices) -> None:
    """Raise RegistrationError if a recovering group could not receive some tensors, and would keep its own."""
    for reduction in job.status.attached:
        missing = job.state.missing(reduction.reduced_parameters())
        if missing:
            raise RegistrationError(
                f"parameter {missing[0]!r} and {len(missing) - 1} others are averaged but not registered, so a group "
                'that restarts would not receive them: call manager.state.register_module("model", model) '
                "before the first step"
            )
    name = job.state.expanded()
    if name is not None:
        raise RegistrationError(
            f"tensor {name!r} was expanded, so its elements share memory and a restarted group could not receive it:"
            " create it with .clone(), or register it as a buffer with persistent=False"
        )


def _ready_report(job: JobServices, runtime: Runtime) -> pb.RankReady:
    """Build the report of what all replicas must have in common. Call once everything is registered."""
    # The digest reads the whole state. Skip it if the group will fetch the state, because it is never compared.
    initial_digest = job.state.digest() if runtime.has_state else ""
    batch = runtime.loop.core.batch
    if initial_digest:
        initial_digest += "".join(observer.initial_digest() for observer in job.parts.observers)
    parts = [f"{name}={value}" for name, value in sorted(job.state.signature().items())]
    parts += [
        *(reduction.digest() for reduction in runtime.loop.reductions),
        common_policy(batch).SerializeToString().hex(),
    ]
    if runtime.settings.on_spike == "skip":
        parts.append(f"skips spikes above {float(runtime.settings.spike_factor)}")
    return pb.RankReady(
        initial_digest=initial_digest,
        layout_digest=xxhash.xxh3_64("\n".join(parts).encode()).hexdigest(),
        state_address=",".join(runtime.server.addresses),
        windowed=job.status.windowed,
        batch=batch,
        host=socket.gethostname(),
        accepted=sorted(job.differences.accepted),
    )
