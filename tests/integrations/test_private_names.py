"""The private names of other packages that the integrations use. A new one gets a row, and an upgrade must keep them all."""

import ast
import importlib.util
import re
import sys
from pathlib import Path

import pytest
import torch

SOURCE = Path(__file__).parents[2] / "torchft_plus"
USED = {
    "transformers.trainer": (
        "_evaluate _finalize_training _finish_current_push _get_dataloader _get_output_dir _init_training_state "
        "_inner_training_loop _load_best_model _load_from_checkpoint _load_optimizer_and_scheduler "
        "_load_rng_state _load_scaler _prepare_for_training _push_from_checkpoint _run_epoch _save_checkpoint "
        "_save_optimizer_and_scheduler _set_sync_gradients _tr_loss _track_num_input_tokens _get_num_items_in_batch "
        "_maybe_log_save_evaluate"
    ),
    "accelerate": ("_prepare_deepspeed _prepare_fsdp2"),
    "deepspeed.runtime.zero.stage3": ("_pre_step"),
    "lightning.pytorch": (
        "_AcceleratorConnector _ForwardRedirection _accelerator_connector _batches_that_stepped "
        "_build_kwargs _call_callback_hooks _call_lightning_module_hook _call_strategy_hook "
        "_checkpoint_connector _ckpt_path _combined_loader_states_to_load _configure_launcher _data_connector "
        "_data_fetcher _data_source _ddp_kwargs _enable_version_counter _ensure_setup _executor "
        "_forward_cache _forward_redirection _get_distributed_sampler _layer_sync "
        "_loaded_checkpoint _module_mode _num_ready_batches_reached _on_before_batch_transfer "
        "_prepare_dataloader _requires_distributed_sampler _save_distributed_checkpoint _select_ckpt_path "
        "_should_accumulate _should_check_val_fx _tensor_parallel_size _val_check_time_interval "
        "_callback_metrics _is_training_done _logger_connector"
    ),
    "lightning.fabric": ("_convert_stateful_objects_in_state _flush_logs_every_n_steps _setup_dataloader"),
    "torch._compile": ("_disable_dynamo"),
    "torch.utils.data._utils.fetch": ("_IterableDatasetFetcher _MapDatasetFetcher"),
    "torch.distributed.rendezvous": ("_create_c10d_store"),
    "torch.autograd": ("_input_metadata _unsafe_preserve_version_counter"),
}
"""For each module or package, the names that it must contain."""
NATIVE = {
    "_C": torch,
    "_getframe": sys,
    "_make_subclass": torch.Tensor,
}
"""The names that appear in no Python source, each with an object that has it."""
OUR_HOOKS = {
    "_check_batch",
    "_committed",
    "_count",
    "_fill",
    "_open",
    "_path_to_stage",
    "_read",
    "_step_after_leaving",
    "_stored_positions",
}
"""Methods that override those of our own classes."""


def is_private(name):
    return (
        name.startswith("_") and not name.endswith("__") and name not in ("_", "_replace", "_asdict", "_exit")
    )


def is_on_self(node):
    return isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")


def nodes_in(*folders):
    files = [file for folder in folders for file in (SOURCE / folder).rglob("*.py")]
    return [node for file in files for node in ast.walk(ast.parse(file.read_text()))]


def defined_by(node):
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return node.name
    if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_on_self(node):
        return node.attr
    return node.id if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) else None


def foreign_names():
    """Return the private attributes that we never define, and the methods that we override."""
    ours = set(map(defined_by, nodes_in(".")))
    attributes = [node for node in nodes_in("integrations", "autopatch") if isinstance(node, ast.Attribute)]
    return {
        node.attr
        for node in attributes
        if is_private(node.attr) and (node.attr not in ours or ast.unparse(node.value) == "super()")
    }


def words_in(module):
    top, *rest = module.split(".")
    path = Path(importlib.util.find_spec(top).origin).parent.joinpath(*rest)
    files = path.rglob("*.py*") if path.is_dir() else [path.with_suffix(".py")]
    return {
        word for file in files if file.suffix != ".pyc" for word in re.findall(r"\b_\w+", file.read_text())
    }


@pytest.mark.slow
def test_the_table_lists_exactly_the_names_in_use():
    assert foreign_names() - OUR_HOOKS == {name for names in USED.values() for name in names.split()} | set(
        NATIVE
    )
    assert all(hasattr(owner, name) for name, owner in NATIVE.items())


@pytest.mark.parametrize("module", USED)
def test_the_installed_version_has_the_names(module):
    assert set(USED[module].split()) <= words_in(module)
