"""Creates the plugin's Manager and gradient reducer, and queries the Lighthouse before training starts."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch

from lighthouse.common.security import SecurityError, with_token
from torchft_plus.core.communicators.backends import backend, prepare
from torchft_plus.core.config import ConfigError
from torchft_plus.core.device.environment import has_gpu_driver
from torchft_plus.titan.backend import backend_for
from torchft_plus.titan.config import TitanConfig

if TYPE_CHECKING:
    from torchft_plus.core.manager.manager import Manager
    from torchft_plus.core.manager.settings import Settings
    from torchft_plus.core.reduce.reducer import GradientReducer, WireOptions


def gradient_reducer(
    parameters: Sequence[tuple[str, torch.nn.Parameter]], held: bool, wire: WireOptions
) -> GradientReducer:
    """Return a reducer that averages gradients across groups, excluding a group whose gradients are not finite.

    If ``held`` is True, it sends nothing until the step's last backward has finished.
    """
    from torchft_plus.core.reduce.reducer import GradientReducer

    reducer = GradientReducer(parameters, check_finite=True, **wire)
    reducer.hold(held)
    return reducer


def prepare_backend(config: TitanConfig) -> None:
    """Set up the backend's environment. Raises ConfigError.

    Call before torchtitan creates its first communicator, which is when NCCL reads its variables.
    """
    if config.fault_tolerance.enable:
        name = _backend_name(config)
        try:
            prepare(name)
        except (RuntimeError, ValueError) as error:
            raise ConfigError(f"fault_tolerance.process_group: {error}.") from error


def _backend_name(config: TitanConfig) -> str:
    """torchtitan trains on the machine's accelerator if it has one. Raises ConfigError."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    name = backend_for(config, "cpu" if accelerator is None else accelerator.type)
    # With a broken driver, or the other vendor's build of torch, a large job would otherwise start on the CPUs.
    if config.on_gpus and accelerator is None and has_gpu_driver():
        raise ConfigError(
            f"launch.gpus_per_rank is set, but torch {torch.__version__} cannot use the GPUs of this host: install a build"
            " of torch for them, or remove the key to train on CPUs."
        )
    return name


def connect(config: TitanConfig) -> Manager:
    """Create the Manager that ``[fault_tolerance]`` describes.

    Raises:
        SettingsError: torchrun's environment is missing.
    """
    from torchft_plus.core.manager.job.services import job_of
    from torchft_plus.core.manager.settings import SettingsError
    from torchft_plus.titan.training.manager import TitanManager

    settings = settings_of(config)
    try:
        chosen = backend(_backend_name(config))
    except ValueError as error:
        raise SettingsError(str(error)) from error
    manager = TitanManager(chosen, settings, config.replica_index, config.group_size)
    job = job_of(manager)
    job.peers.starting_groups = config.batch_groups
    job.peers.output_folder = config.dump_folder
    job.end.prints_verdict = True
    return manager


@contextmanager
def loading_together(config: TitanConfig) -> Generator[None]:
    """Wait for the other groups' loads after the block. torchtitan loads its checkpoint before there is a Manager."""
    from torchft_plus.core.manager.job.resuming.resuming import loading_without_manager

    with loading_without_manager(settings_of(config)):
        yield


def settings_of(config: TitanConfig) -> Settings:
    """Return this rank's settings."""
    from torchft_plus.core.manager.settings import Settings

    table = config.fault_tolerance
    return Settings.resolve(
        min_replica_size=table.min_replica_size,
        lighthouse_address=config.lighthouse,
        replica_id=config.replica_name,
        security=config.security,
        may_run_alone=False,
        resolved=table,
    )


def peers_hold_state(config: TitanConfig) -> bool:
    """Return whether the Lighthouse knows another connected group that holds the state of a committed step."""
    from torchft_plus.core.manager.job.resuming import loading

    try:
        security = with_token(config.security)
    except SecurityError as error:
        raise ConfigError(f"{error}.") from error
    return loading.peers_hold_state(
        config.lighthouse, config.fault_tolerance.job_id, config.replica_name, security
    )
