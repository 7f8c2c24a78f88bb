"""Converts the validated configuration, which uses torchtitan 0.2.2's names, to 0.3.x's ``Trainer.Config``."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import importlib.util
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, cast, get_type_hints

import torch
import tyro
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.metrics import MetricsProcessor
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer
from torchtitan.components.optimizer.optimizer import ParamGroupConfig
from torchtitan.components.validate import Validator
from torchtitan.config import CompileConfig, ParallelismConfig, TrainingConfig
from torchtitan.config.configs import CommConfig, DebugConfig
from torchtitan.config.manager import ConfigManager, custom_registry
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention, VarlenAttention
from torchtitan.models.common.config_utils import decoder_vocab_size
from torchtitan.tools.profiler import Profiler
from torchtitan.trainer import Trainer

from torchft_plus.config.strict_table import ConfigError, override_value, respell
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.schema import SECTIONS, Tables
from torchft_plus.titan.versions import numbers

Values = Mapping[str, Any]

AS_IN_0_2: dict[tuple[str, str], Any] = {
    ("parallelism", "disable_loss_parallel"): False,
    ("parallelism", "pipeline_parallel_expert_parallel_overlap"): True,
    ("parallelism", "context_parallel_rotate_method"): "allgather",
    ("parallelism", "expert_tensor_parallel_degree"): 1,
    ("parallelism", "expert_parallel_comm_backend"): "standard",
    ("optimizer", "early_step_in_backward"): False,
    ("memory_estimation", "enable"): False,
    ("experimental", "custom_import"): "",
    ("experimental", "custom_args_module"): "",
    ("model", "converters"): [],
}
"""Keys that have no equivalent in 0.3. Only their 0.2.2 default is accepted."""


class Table:
    """The values of one table. Any that remain at ``finish`` have no equivalent in torchtitan 0.3."""

    def __init__(self, tables: Tables, name: str) -> None:
        self._name = name
        self._values = dict(tables.get(name, {}))
        for key in list(self._values):
            if (name, key) in AS_IN_0_2 and self._values[key] == AS_IN_0_2[name, key]:
                del self._values[key]

    def take(self, key: str, default: Any = None) -> Any:
        """Remove and return the value of ``key``."""
        return self._values.pop(key, default)

    def rename(self, **names: str) -> Table:
        """Move values to other keys: ``new=old``."""
        for new, old in names.items():
            if old in self._values:
                self._values[new] = self._values.pop(old)
        return self

    def build(self, cls: Callable[..., Any], **more: Any) -> Any:
        """Build the torchtitan dataclass ``cls`` from all remaining values, and empty the table."""
        known = {f.name for f in dataclasses.fields(cast(Any, cls))}
        self.finish(known)
        values, self._values = {**more, **self._values}, {}
        return cls(**values)

    def finish(self, known: set[str] | None = None) -> None:
        """Reject remaining keys that are not in ``known``.

        Raises:
            ConfigError: Such a key remains. The message names the first one.
        """
        for key in self._values:
            if known is None or key not in known:
                raise ConfigError(
                    f"{self._name}.{key} has no counterpart in torchtitan 0.3: remove it,"
                    " or use torchtitan 0.2.2."
                )


def trainer_config(config: TitanConfig) -> Trainer.Config:
    """Convert the run file, and apply ``config.native`` with torchtitan's own parser.

    Args:
        config: The validated configuration.

    Raises:
        ConfigError: A value has no equivalent in torchtitan 0.3, or the model is unknown.
        SystemExit: torchtitan's parser rejected ``config.native``. It prints its own message and exits with status
            2.
        ValueError: torchtitan rejected a value or a combination.
    """
    mapped = _map(config.tables)
    fit_to_machine(mapped)
    return apply_command_line(mapped, config.native)


def fit_to_machine(made: Any) -> list[str]:
    """Replace the defaults in torchtitan's config ``made`` that cannot run here, and return a note for each."""
    notes: list[str] = []
    if not (torch.accelerator.is_available() and importlib.util.find_spec("triton")):
        _use_plain_attention(made.model_spec.model)
        notes.append(
            "without a GPU and triton, flex and varlen attention are replaced by plain causal attention"
        )
    if _lacks_spmd_types(made):
        made.parallelism.spmd_backend = "partial_dtensor"
        notes.append('parallelism.spmd_backend is "partial_dtensor", because "spmd_types" needs torch 2.14')
    return notes


def apply_command_line(made: Any, arguments: Sequence[str]) -> Any:
    """Return a copy of torchtitan's config ``made`` with ``arguments`` applied by torchtitan's own parser.

    Raises:
        ConfigError: torchtitan rejects the result, or this torch cannot run it.
        SystemExit: torchtitan's parser rejected an argument. It prints its own message and exits with status 2.
    """
    ConfigManager()  # registers torchtitan's rules for lists with custom_registry
    try:
        made = tyro.cli(type(made), args=_respelled(made, arguments), default=made, registry=custom_registry)
    except (ValueError, AssertionError) as error:
        raise ConfigError(f"torchtitan refuses the run: {' '.join(str(error).split())}") from error
    if _lacks_spmd_types(made):
        raise ConfigError(
            f'parallelism.spmd_backend is "spmd_types", which FSDP2 of torch {torch.__version__} does not know: leave it'
            " out, or use torch 2.14."
        )
    layout = made.parallelism
    if (
        layout.spmd_backend == "spmd_types"
        and layout.expert_parallel_degree > 1
        and not torch.accelerator.is_available()
    ):
        # "spmd_types" exchanges lists of tensors of unequal size, which gloo does not support.
        layout.spmd_backend = "partial_dtensor"
    return made


def field_kind(target: Any, key: str) -> Any:
    """Return the type of a field of one of torchtitan's configs, or of its value if there is no usable annotation."""
    kind = next((one.type for one in dataclasses.fields(target) if one.name == key), "")
    if not isinstance(kind, str):
        return kind
    with contextlib.suppress(NameError, KeyError, TypeError, AttributeError):
        return get_type_hints(cast(Any, type(target)))[key]
    value = getattr(target, key, None)
    return Any if value is None else cast(Any, type(value))


def _respelled(made: Any, arguments: Sequence[str]) -> list[str]:
    """Return ``arguments`` with whole numbers such as 1e3, and choices, as torchtitan's command line spells them."""
    words = list(arguments)
    for place, word in enumerate(arguments):
        flag, equals, text = word.partition("=")
        if not flag.startswith("--") or not (equals or place + 1 < len(words)):
            continue
        *tables, key = flag[2:].replace("-", "_").split(".")
        target = made
        for name in tables:
            target = getattr(target, name, None)
        if not dataclasses.is_dataclass(target):
            continue
        kind, text = field_kind(target, key), text if equals else words[place + 1]
        value = override_value(text, float, flag[2:])
        if (spelled := respell(value, kind)) is not value:
            words[place + (not equals)] = f"{flag}={spelled}" if equals else str(spelled)
    return words


def _lacks_spmd_types(made: Any) -> bool:
    return made.parallelism.spmd_backend == "spmd_types" and numbers(torch.__version__) < (2, 14, 0)


def _map(tables: Tables) -> Trainer.Config:
    if converters := tables.get("model", {}).get("converters"):
        raise ConfigError(
            f"model.converters is {converters}, but torchtitan 0.3 quantizes by other recipes and only in a config"
            ' function: remove it, name a function such as run = "llama3:llama3_405b", or use torchtitan 0.2.2.'
        )
    for name in ("quantize", "memory_estimation", "experimental"):
        Table(tables, name).finish()
    unknown = set(tables) - set(SECTIONS)
    if unknown:
        raise ConfigError(f"[{min(unknown)}] is not a table that torchtitan 0.3 can be given.")
    job, model, training = (Table(tables, name) for name in ("job", "model", "training"))
    spec = _model_spec(model.take("name", "llama3"), model.take("flavor", "debugmodel"))
    assets = model.rename(hf_assets_path="tokenizer_path").take("hf_assets_path", "./tests/assets/tokenizer")
    model.finish()
    debug = Table(tables, "debug")
    result = Trainer.Config(
        model_spec=spec,
        hf_assets_path=assets,
        dump_folder=job.take("dump_folder", "./outputs"),
        profiler=Table(tables, "profiling").build(Profiler.Config),
        metrics=Table(tables, "metrics").build(MetricsProcessor.Config),
        dataloader=_dataloader(training, tables.get("training.dataloader", {})),
        optimizer=_optimizer(Table(tables, "optimizer")),
        lr_scheduler=Table(tables, "lr_scheduler").build(LRSchedulersContainer.Config),
        # 0.2.2 has no CUDA graphs, and gradient hooks do not run in a replay.
        training=training.build(TrainingConfig, disable_cuda_graphs=True),
        parallelism=_parallelism(Table(tables, "parallelism")),
        checkpoint=Table(tables, "checkpoint").build(CheckpointManager.Config),
        activation_checkpoint=_activation_checkpoint(Table(tables, "activation_checkpoint")),
        compile=_compile(Table(tables, "compile"), tables),
        comm=Table(tables, "comm").build(CommConfig),
        validator=_validator(Table(tables, "validation"), tables),
        debug=debug.build(
            DebugConfig,
            print_config=job.take("print_config", False),
            save_config_file=job.take("save_config_file"),
        ),
        loss=ChunkedLossWrapper.Config(
            loss_fn=CrossEntropyLoss.Config(global_vocab_size=decoder_vocab_size(spec))
        ),
    )
    job.finish()
    return result


def _model_spec(name: str, flavor: str) -> Any:
    """torchtitan's model ``name`` in size ``flavor``; a flavor may end in 0.2.2's attention suffix."""
    # llama3_ft is llama3 plus a function for DiLoCo's fragments, which the plugin does not need.
    if name == "llama3_ft":
        name = "llama3"
    try:
        module = importlib.import_module(f"torchtitan.models.{name}")
        registry = cast(Callable[..., Any], module.model_registry)
    except (ModuleNotFoundError, AttributeError) as error:
        raise ConfigError(
            f"model.name is {name!r}, which torchtitan 0.3 cannot load here ({error})"
            f"{': use torchtitan 0.2.2' if name == 'llama4' else ''}."
        ) from error
    flavors = next((v for k, v in vars(module).items() if k.endswith("_configs") and isinstance(v, dict)), {})
    options: dict[str, str] = {}
    for suffix, backend in (
        ("_flex_attn", "flex"),
        ("_flex", "flex"),
        ("_varlen_attn", "varlen"),
        ("_varlen", "varlen"),
    ):
        if flavor not in flavors and flavor.lower().endswith(suffix):
            flavor, options = flavor[: -len(suffix)], {"attn_backend": backend}
    if flavors and (flavor := respell(flavor, cast(Any, Literal)[*flavors])) not in flavors:
        raise ConfigError(
            f"model.flavor is {flavor!r}, expected one of {', '.join(map(str, flavors))} for {name}."
        )
    return registry(flavor, **options)


def _use_plain_attention(model: Any) -> None:
    """torchtitan 0.3's flex and varlen attention need a GPU and triton for their backward."""
    for kind in (FlexAttention.Config, VarlenAttention.Config):
        for _, _, parent, key in list(model.traverse(kind)):
            setattr(parent, key, ScaledDotProductAttention.Config())


def _dataloader(training: Table, loader: Values) -> Any:
    return HuggingFaceTextDataLoader.Config(
        dataset=training.take("dataset", "c4_test"), dataset_path=training.take("dataset_path"), **loader
    )


def _optimizer(table: Table) -> Any:
    kwargs: dict[str, Any] = {
        "lr": table.take("lr", 8e-4),
        "betas": (table.take("beta1", 0.9), table.take("beta2", 0.95)),
        "eps": table.take("eps", 1e-8),
        "weight_decay": table.take("weight_decay", 0.1),
    }
    group = ParamGroupConfig(
        pattern=r".*", optimizer_name=table.take("name", "AdamW"), optimizer_kwargs=kwargs
    )
    return table.build(OptimizersContainer.Config, param_groups=[group])


def _parallelism(table: Table) -> Any:
    table.take("enable_async_tensor_parallel")  # in [compile] since 0.3
    return table.build(ParallelismConfig)


def _compile(table: Table, tables: Tables) -> Any:
    asynchronous = tables.get("parallelism", {}).get("enable_async_tensor_parallel", False)
    return table.build(CompileConfig, enable_async_tensor_parallel=asynchronous)


def _activation_checkpoint(table: Table) -> Any:
    mode = table.take("mode", "selective")
    if mode == "none":
        return None
    fqns = table.take("per_op_sac_force_recompute_mm_shapes_by_fqns")
    budget = {k: table.take(k) for k in ("memory_budget", "visualize_memory_budget_pareto")}
    if mode == "memory_budget":
        return table.build(MemoryBudgetAC.Config, **{k: v for k, v in budget.items() if v is not None})
    if mode == "full":
        return table.build(FullAC.Config)
    more = {} if fqns is None else {"force_recompute_mm_shapes_by_fqns": fqns}
    return table.build(SelectiveAC.Config, **more)


def _validator(table: Table, tables: Tables) -> Any:
    training = tables.get("training", {})
    for key, default in (("local_batch_size", 8), ("seq_len", 2048)):
        value = table.take(key)
        if value is not None and value != training.get(key, default):
            raise ConfigError(
                f"validation.{key} is {value}, but torchtitan 0.3 validates with training.{key}"
                f" ({training.get(key, default)}): make them equal."
            )
    loader = HuggingFaceTextDataLoader.Config(
        dataset=table.take("dataset", "c4_validation"),
        dataset_path=table.take("dataset_path"),
        **{"infinite": False, **tables.get("validation.dataloader", {})},
    )
    return table.build(Validator.Config, dataloader=loader)
