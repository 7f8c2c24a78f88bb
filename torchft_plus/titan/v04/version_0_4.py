"""What the adapter does for torchtitan 0.4 wherever a later version differs."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import reduce
from operator import attrgetter
from typing import TYPE_CHECKING, Any, ClassVar

from torchtitan.models.common.attention import VarlenInnerAttention

from torchft_plus.titan.stock.loggers import building_shared_loggers

if TYPE_CHECKING:
    from torchft_plus.titan.training.session import Session
    from torchft_plus.titan.v04.port import Port

_USED_KEYS = {
    "": "activation_remat create_seed_checkpoint dataloader dump_folder hf_assets_path loss metrics profiler tokenizer"
    " validator",
    "checkpointer.": "folder",
    "comm.": "backend init_timeout_seconds train_timeout_seconds",
    "debug.": "enable_structured_logging print_config save_config_file",
    "garbage_collector.": "debug gc_freq",
    "model.": "local_compile_regions",
    "optim.": "enable_cuda_graph lr_scheduler max_norm optimizer.optimizers",
    "override.": "imports",
    "parallelism.": "context_parallel_degree context_parallel_load_balancer data_parallel_replicate_degree"
    " data_parallel_shard_degree enable_sequence_parallel expert_parallel_degree fsdp_defer_gradient_reduction"
    " num_pp_microbatches pipeline_parallel_degree tensor_parallel_degree",
    "training.": "cuda_graph_per_microbatch_group disable_cuda_graphs enable_cpu_offload max_context_length"
    " num_tokens_per_microbatch_per_dp_rank num_tokens_per_train_step preprocess_microbatch_groups_lazily steps",
}


class Titan04:
    """The behavior of torchtitan 0.4 at each point where a later version differs.

    A later version subclasses its predecessor, and overrides what it has changed. The rest of the adapter reaches the
    installed one through ``installed.TITAN``, and names config keys as 0.4 does. ``made`` is always torchtitan's config.
    """

    version: ClassVar[str] = "0.4"
    older_extras: ClassVar[tuple[str, ...]] = ("titan03",)
    """The extras of torchft-plus that install an older torchtitan with recipes."""
    moved_keys: ClassVar[Mapping[str, str]] = {}
    """Maps a dotted config key of 0.4 to this version's, if they differ."""
    used_keys: ClassVar[tuple[str, ...]] = tuple(
        table + name for table, names in _USED_KEYS.items() for name in names.split()
    )
    """The dotted keys that the adapter reads or sets even if the run file does not name them. ``contract`` checks them."""

    # --- config keys -------------------------------------------------------------------------------------------------

    def key_for(self, key: str) -> str:
        """Return this version's name for a dotted key of 0.4."""
        return self.moved_keys.get(key, key)

    def value_of(self, made: Any, key: str) -> Any:
        """Return the value of a dotted key of 0.4 in ``made``."""
        return attrgetter(self.key_for(key))(made)

    def set_value(self, made: Any, key: str, value: object) -> None:
        """Set a dotted key of 0.4 in ``made``, without validation."""
        *tables, field = self.key_for(key).split(".")
        setattr(reduce(getattr, tables, made), field, value)

    def translate(self, made: Any, values: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Translate ``values``, which may have dotted keys of 0.4, so that one run file works on every version.

        Returns:
            ``made``, or a copy with those values applied that have no key in this version, and the remaining values.

        Raises:
            ConfigError: A value that is applied here has the wrong type.
        """
        return made, values

    def refuse_features(self, made: Any) -> None:
        """Raise ConfigError if ``made`` selects a feature that is newer than 0.4 and cannot work with fault tolerance."""

    # --- run files without a recipe ----------------------------------------------------------------------------------

    def training_fields(self, context_length: int) -> dict[str, Any]:
        """Return the arguments of ``TrainingConfig`` that turn graphs off and, if it has one, set the context length."""
        return {"disable_cuda_graphs": True, "max_context_length": context_length}

    def model_defaults(self, name: str, has_gpu: bool) -> dict[str, Any]:
        """Return default arguments for the ``build_model_config`` of the model ``name``."""
        return {}

    def context_parallel_attention(self) -> dict[type, type]:
        """Map each attention class that is newer than 0.4 to its counterpart under context parallelism."""
        return {}

    # --- attention on CPUs -------------------------------------------------------------------------------------------

    def sliding_window_as_varlen(self, flex: Any) -> Any:
        """Return the config of a varlen attention with the window of the ``SlidingWindowFlexInnerAttention.Config``."""
        window = (flex.window_size - 1, 0)
        return VarlenInnerAttention.Config(sharding_config=flex.sharding_config, window_size=window)

    def attention_window(self, attention: Any, metadata: Any) -> tuple[int, int]:
        """Return how far a varlen ``attention`` that is called with ``metadata`` sees to the left and to the right."""
        return attention.window_size

    # --- the trainer -------------------------------------------------------------------------------------------------

    def make_port(self, session: Session, trainer: Any) -> Port:
        """Return the object through which the session reaches the built ``trainer``."""
        # A stock job on CPUs uses this class for its attention, and need not import the Manager.
        from torchft_plus.titan.v04.port import Port

        return Port(session, trainer, self.value_of)

    def patch_loggers(self, session: Session) -> AbstractContextManager[object]:
        """Return the context in which the trainer is built, so that it gets the loggers that all groups share."""
        return building_shared_loggers(
            "torchtitan.observability.metrics", session.plugin, session.shared_loggers
        )

    def configure_loggers(self, made: Any, session: Session) -> None:
        """Put the shared loggers into ``made``, in a version that configures them. Called just before they are built."""

    def dataloader_arguments(self, made: Any) -> dict[str, Any]:
        """Return the arguments that the stock trainer passes to its dataloader's ``build`` beyond those of 0.4."""
        return {}
