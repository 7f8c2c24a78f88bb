"""Fault tolerance for training loops that use Lightning Fabric."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import torch

from torchft_plus.core.config.batch import BatchMode, resolve_batch
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.peers.group_index import group_in_run
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.manager.training.step_data import OTHER_SCALE
from torchft_plus.integrations.common.accelerate_loader import LoopHooks, TrainingLoader
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.late_writer import LateWriter
from torchft_plus.integrations.common.public_sizes import rank_in_loop
from torchft_plus.integrations.common.step_counter import StepCounterGuard
from torchft_plus.integrations.common.support import check_version, refuse
from torchft_plus.integrations.pl.fabric_checkpoints import Checkpointing
from torchft_plus.integrations.pl.loaders import fabric_loaders
from torchft_plus.integrations.pl.log_versions import Continues, share_versions
from torchft_plus.integrations.pl.logs import continue_csv
from torchft_plus.integrations.pl.package import (
    ROOTS,
    Convertible,
    Launcher,
    Package,
    default_package,
    environment_of_group,
    refuse_ddp_settings,
)
from torchft_plus.scripting.torchft_api.manager import Manager

_PACKAGE = default_package()
_DDPStrategy: Any = _PACKAGE.fabric("strategies.DDPStrategy")
_STEPS = "fabric.strategy.completed_steps"
_REGISTER = "the register methods of fabric.strategy.manager.state"


class _Replicated(Convertible, Checkpointing):
    _package: Package

    def __init__(
        self,
        manager: Manager | None = None,
        *,
        batch: BatchMode | None = None,
        split_turns: bool = False,
        accumulate: int = 1,
        **kwargs: Any,
    ) -> None:
        check_version(self._package.name)
        require(Feature.FABRIC, self._package.name)
        refuse_ddp_settings(kwargs)
        if not isinstance(accumulate, int) or accumulate < 1:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise SettingsError(f"accumulate is {accumulate!r}: it must be a whole number from 1 up")
        super().__init__(**kwargs)
        if environment := environment_of_group(self._package, manager, kwargs):
            self.cluster_environment = environment
        self._given_manager = manager
        self._accumulate = accumulate
        self._batch: BatchMode | None = batch
        self._virtual_groups = resolve_batch({"batch": batch}, os.environ, "constant").virtual_groups
        self._split_turns = split_turns
        self._job: Any = None
        self._loader: TrainingLoader | None = None
        self._writing = False
        self._used_in_steps: set[str] = set()

    @classmethod
    def _class_for(cls, root: str) -> type:
        refuse(
            {"Fabric's strategy under a Trainer": root == ROOTS[root].trainer_root},
            "Import it from torchft_plus.integrations.lightning",
        )
        return strategy_of(ROOTS[root])

    # --- for the script ---

    @property
    def manager(self) -> Manager:
        """This rank's Manager. It exists once Fabric has been launched."""
        return self._launched().manager

    @property
    def completed_steps(self) -> int:
        """The run's number of optimizer steps. Use it in place of a counter, which would restart with its group."""
        step = self._launched().manager.current_step()
        self._guard.reads_step = True
        return step

    def end_training(self) -> None:
        """Leave the run. Call it after the loop, unless that is in a function that ``fabric.launch`` runs.

        Raises:
            OSError: a save of the last step has failed in every group.
            GracefulExit: training ended before this group had caught up.
            UnsupportedLoopError: a counter of the script ended the loop, and was wrong after a restart.
        """
        job = self._launched()
        loader = self._loader
        if job.finished:
            return
        ended_by_script = loader is not None and loader.in_use
        # After an epoch's last batch, the other groups usually run out of epochs by themselves.
        if ended_by_script and loader is not None and loader.batches_done and job.holds_state:
            self._guard.stop_others(None if loader.step is None else job.steps())
        self._writer.check()
        job.finish()
        self._follow_writer()
        self._writer.check()  # This group may have taken over.
        if ended_by_script:
            self._guard.refuse_wrong_count()

    def _launched(self) -> Job:
        if self._job is None:
            raise SettingsError("the strategy has no Manager yet: call fabric.launch() first")
        return self._job

    # --- ranks ---

    @property
    def is_global_zero(self) -> bool:
        """Whether this process is the job's writer. The role moves when its group dies."""
        return self.global_rank == 0 if self._job is None else self._job.manager.is_writer()

    @property
    def global_rank(self) -> int:
        """This process's rank among the ranks of all groups. Within ``for batch in step``, the batch's virtual rank."""
        own = self._place()[0] * super().world_size + super().global_rank
        return own if self._loader is None else rank_in_loop(own, self._job.running_rank)

    @property
    def world_size(self) -> int:
        """The number of ranks of all groups, including groups that are down. With a constant batch, of all virtual groups."""
        self._note_use("world_size")
        if self._loader is not None:
            return self._loader.world_size
        return (self._virtual_groups or self._place()[1]) * super().world_size

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The arguments of an evaluation loader's sampler. Each group reads all of it."""
        return {"num_replicas": super().world_size, "rank": super().global_rank}

    def _place(self) -> tuple[int, int]:
        manager = self._given_manager if self._job is None else self._job.manager
        name = os.environ.get("REPLICA_ID") if manager is None else manager.replica_id()
        return (0, 1) if name is None else group_in_run(None, None, name)

    def all_reduce(self, *args: Any, **kwargs: Any) -> Any:
        """Reduce over the ranks of this group."""
        self._note_use("collective")
        return super().all_reduce(*args, **kwargs)

    def all_gather(self, *args: Any, **kwargs: Any) -> Any:
        """Gather over the ranks of this group."""
        self._note_use("collective")
        return super().all_gather(*args, **kwargs)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Combine the decisions of this group's ranks."""
        votes = super().all_reduce(torch.tensor(int(decision), device=self.root_device), reduce_op="sum")
        return bool(votes == super().world_size if all else votes)

    def _note_use(self, name: str) -> None:
        """Warn once if a loss may be computed from both the job's size and a sum over the group."""
        if name in self._used_in_steps or self._job is None or not self._job.manager.in_step:
            return
        self._used_in_steps.add(name)
        if len(self._used_in_steps) == 2 and self.world_size > super().world_size:
            self._job.storage.warn(
                "the training step uses fabric.world_size, which counts all groups, and all_reduce() or all_gather(), "
                "which cover one group. To average their result, use torch.distributed.get_world_size()",
                OTHER_SCALE,
            )

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for the ranks of this group and, outside the loop over the training batches, for the writer."""
        if self._job is not None:
            self._job.barrier(between_steps=self._loader is None or not self._loader.iterating)
            self._follow_writer()
        super().barrier(*args, **kwargs)

    @contextmanager
    def _rank_zero_first(self, inherited: Callable[..., Any], local: bool = False) -> Generator[None]:
        if local:
            with inherited(local=True):
                yield
            return
        is_first = self.is_global_zero
        if not is_first:
            self.barrier()
        yield
        if is_first:
            self.barrier()

    def _follow_writer(self) -> None:
        """Turn this process's loggers on or off. Lightning gates them by ``rank_zero_only.rank``."""
        writing = self.is_global_zero
        self._package.fabric("utilities.rank_zero.rank_zero_only").rank = (
            0 if writing else self.global_rank or 1
        )
        if writing and not self._writing:
            for logger in self._loggers("CSVLogger"):
                continue_csv(logger, keep=True)
        self._writing = writing

    def _loggers(self, *names: str) -> list[Any]:
        kinds = tuple(self._package.fabric(f"loggers.{name}") for name in names)
        return [logger for logger in self._fabric.loggers if isinstance(logger, kinds)]

    # --- set-up ---

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        self._launcher = Launcher(self._launcher, self._launch)

    def _launch(self, run: Callable[[], Any], function: Any, trainer: None) -> Any:
        """Take over the two methods of Fabric that strategies have no hooks for."""
        fabric = self._fabric = function.func.__self__
        kind = type(fabric)
        fabric._setup_dataloader = functools.partial(
            self._setup_loader, functools.partial(kind._setup_dataloader, fabric)
        )
        fabric.rank_zero_first = functools.partial(
            self._rank_zero_first, functools.partial(kind.rank_zero_first, fabric)
        )
        result = run()
        if self._job.manager.started:
            self.end_training()
        return result

    def setup_environment(self) -> None:
        """Create the group's process group and the Manager."""
        refuse(
            {"the command `fabric run`": "_fabric" not in vars(self)},
            "Start the script with python, and call fabric.launch()",
        )
        super().setup_environment()
        if self._job is None:
            self._job = Job(self._given_manager)
            self._guard = StepCounterGuard(
                self._job.manager, f"end the loop on {_STEPS}", self._job.was_given_state
            )
            self._writer = LateWriter(self._job, self._guard, _STEPS, _REGISTER)
            job_of(self._job.manager).parts.add(_AtEachStep(self._follow_writer))
            share_versions(self._loggers("CSVLogger", "TensorBoardLogger"), self._job, Continues.SHARED)
        self._follow_writer()

    def setup_module(self, module: Any) -> Any:
        """Wrap ``module`` if it is trained."""
        is_trained = any(parameter.requires_grad for parameter in module.parameters())
        return self._job.wrap_model(module, **self._ddp_kwargs) if is_trained else module

    def setup_optimizer(self, optimizer: Any) -> Any:
        """Wrap ``optimizer`` so that it applies only committed steps."""
        return self._job.wrap_optimizer(optimizer)

    def _setup_loader(
        self,
        inherited: Callable[..., Any],
        loader: Any,
        use_distributed_sampler: bool = True,
        move_to_device: bool = True,
    ) -> Any:
        """Return a ``TrainingLoader`` for the first loader, and Fabric's usual wrapper for later ones."""
        if self._loader is not None:
            return inherited(loader, use_distributed_sampler, move_to_device)
        seed = int(os.environ.get("PL_GLOBAL_SEED", "0"))
        build = fabric_loaders(self._fabric, loader, use_distributed_sampler, self._job)
        has_sampler = isinstance(loader.sampler, torch.utils.data.DistributedSampler)
        own = self._job.wrap_loader(
            loader,
            build,
            accumulate=self._accumulate,
            seed=None if has_sampler else seed,
            random_seed=seed,
            batch=self._batch,
            splits_turns=lambda: self._split_turns,
        )
        place = self.batch_to_device if move_to_device else lambda batch: batch
        advice = (
            f"To accumulate gradients, pass accumulate=N (it is {self._accumulate}) to the strategy, and step when "
            "loader.ends_step is True. Skip no batches: fabric.load() restores the position"
        )
        hooks = LoopHooks(place=place, before_draw=self._writer.check, too_many=lambda: advice)
        self._loader = TrainingLoader(self._job, self._guard, own, hooks)
        return self._loader

    # --- the step ---

    def backward(self, tensor: torch.Tensor, module: Any, *args: Any, **kwargs: Any) -> None:
        """Run the backward. The last one of a step averages the gradients over the groups.

        Raises:
            SettingsError: the batch does not come from the training loader.
        """
        job = self._job
        loader = self._loader
        if loader is None or not loader.in_use:
            raise SettingsError(
                "fabric.backward() ran outside a loop over the training data. The first DataLoader that is passed to "
                "fabric.setup_dataloaders() must be the one that you train on"
            )
        is_last = loader.step is None and all(model.require_backward_grad_sync for model in job.models)
        if is_last:
            if not loader.ends_step:
                raise SettingsError(
                    f"with accumulate={self._accumulate}, this batch is not the last of its step: run it within "
                    "fabric.no_backward_sync(model, enabled=not loader.ends_step)"
                )
            job.before_backward()
            self._guard.before_backward()
        super().backward(tensor, module, *args, **kwargs)
        if is_last:
            job.after_backward()
            self._guard.after_backward()

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        """Step an optimizer, unless the step only ended the loop of a restarted group."""
        return None if self._guard.finished else super().optimizer_step(*args, **kwargs)


class FaultTolerantStrategy(_Replicated, _DDPStrategy):
    """A fault-tolerant replacement for Fabric's ``DDPStrategy``.

    The first ``DataLoader`` that is set up is the training data, which is split among the ranks of all groups. Later ones
    are for evaluation, and each group reads them whole. ``global_rank``, ``world_size`` and ``is_global_zero`` refer to
    the whole job, while ``devices``, ``num_nodes`` and the collectives cover one group.

    Example::

        fabric = lightning.Fabric(strategy=FaultTolerantStrategy())

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch: what happens to the batches of a group that is down. "wait": the other groups wait. "constant": they
            compute them, and the loop must use ``loader.steps()``. "elastic": they are skipped. Default:
            ``fault_tolerance.batch`` of the run file, else "constant" for a loop over ``steps()`` and "wait" for any other.
        split_turns: whether several groups may each compute some of one rank's accumulated batches. Pass True only if
            the script treats every batch alike, whatever its place in the accumulation.
        accumulate: batches of each rank in a step. The last step of an epoch takes the remainder.
        kwargs: passed to ``DDPStrategy``.

    Raises:
        SettingsError: a setting is not supported. The message names it.
    """

    _package = _PACKAGE


@functools.cache
def strategy_of(package: Package) -> type:
    """Return the strategy for the Fabric of ``package``."""
    base = package.fabric("strategies.DDPStrategy")
    return type("FaultTolerantStrategy", (_Replicated, base), {"_package": package})


class _AtEachStep(StepObserver):
    """Calls a function whenever the writer's role may have moved."""

    stage = Stage.FRAMEWORK

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        self._function()

    def step_finished(self, outcome: StepOutcome) -> None:
        self._function()
