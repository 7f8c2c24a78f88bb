"""Run files and recipes as the config of torchtitan 0.4 and 0.5, the contract check, and attention on CPUs."""

import ast
import dataclasses
import importlib
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.nn.attention.flex_attention import create_block_mask, flex_attention

from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError
from torchft_plus.core.internals.check import require
from torchft_plus.titan import __main__ as entry
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read
from torchft_plus.titan.schema import SECTIONS

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]
VERSION = versions.check_installed()
PAGE = (Path(__file__).parents[3] / "docs" / "torchtitan.md").read_text()
RECIPE = "--module my_recipes --config small_llama"
GROUPS = "--fault_tolerance.enable --fault_tolerance.group_size 2 --fault_tolerance.batch elastic"
"""Unlike a constant batch, this one is divided among the groups in torchtitan's config."""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """The files of docs/torchtitan.md."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "my_recipes", raising=False)
    for name in ("outputs/assets/tokenizer", "tests/assets/tokenizer", "tests/assets/c4_test"):
        Path(name).mkdir(parents=True)
    recipe, run = (re.findall(f"```{kind}\n(.*?)```", PAGE, re.DOTALL)[0] for kind in ("python", "toml"))
    Path("my_recipes.py").write_text(f"{recipe}\n\ndef fixed():\n    return small_llama()\n")
    Path("my_run.toml").write_text(run)
    Path("tables.toml").write_text("training.steps = 7")
    load_adapter(VERSION)


def configured(line):
    return complete(read(line.split(), {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1", "REPLICA_ID": "1"}), VERSION)


def settings(line):
    return load_adapter(VERSION).settings(configured(line))


def by_tables(flags=""):
    return settings(f"--job.config_file tables.toml {flags}")


def regions(model):
    return model.local_compile.regions if VERSION >= (0, 5) else model.local_compile_regions


def stock(name):
    module, _, attribute = name.rpartition(".")
    return getattr(importlib.import_module(f"torchtitan.{module}"), attribute)


@pytest.mark.parametrize(
    ("line", "is_for_0_3"),
    [
        ("import torchtitan.models.llama3.config_registry", True),
        ("from torchtitan.models.llama3 import removed_in_0_4", True),
        ("import not_installed", False),
    ],
)
def test_a_recipe_for_0_3_is_told_how_to_get_that_version(line, is_for_0_3):
    Path("my_recipes.py").write_text(line)
    with pytest.raises(ConfigError, match="cannot be called") as caught:
        configured(RECIPE)
    assert (".[titan03]" in str(caught.value)) == is_for_0_3


# --- tables ------------------------------------------------------------------------------------------------------------


def test_tables_keep_their_meaning():
    made = by_tables(
        "--training.seq_len 32 --training.local_batch_size 6 --training.global_batch_size 24 --training.max_norm 0.5"
        " --parallelism.pipeline_parallel_degree 2 --parallelism.pipeline_parallel_microbatch_size 2"
        " --optimizer.name Adam --optimizer.beta2 0.9 --compile.enable --compile.components loss"
        f" --checkpoint.enable --job.dump_folder /out --optim.ema.decays 0.9,0.99 {GROUPS}"
    )
    training, (optimizer,) = made.training, made.optim.optimizer.optimizers
    assert made.model.max_context_length == 32
    assert VERSION >= (0, 5) or training.max_context_length == 32
    assert (training.num_tokens_per_microbatch_per_dp_rank, made.parallelism.num_pp_microbatches) == (64, 3)
    assert training.num_tokens_per_train_step == 12 * 32
    # These defaults are those of 0.2.2, not of 0.4's Adam.
    assert (optimizer._owner.__name__, optimizer.lr, optimizer.weight_decay) == ("Adam", 8e-4, 0.1)
    assert (optimizer.betas, made.optim.max_norm, made.optim.ema.decays) == ((0.9, 0.9), 0.5, [0.9, 0.99])
    assert (regions(made.model), made.dataloader.shuffle) == (["loss"], False)
    assert (made.dump_folder, made.checkpointer.folder) == ("/out/replica_1", "/out/checkpoint")
    plain = by_tables()
    assert (plain.checkpointer, plain.validator, regions(plain.model)) == (None, None, [])


def test_the_other_tables_keep_their_meaning():
    made = by_tables(
        "--training.seq_len 32 --training.local_batch_size 6 --training.gc_freq 7 --optimizer.implementation foreach"
        " --optimizer.beta1 0.5 --optimizer.eps 0.25 --activation_checkpoint.mode full --comm.mode fake_backend"
        " --compile.enable --compile.components model --validation.enable --validation.dataset_path /held_out"
    )
    (optimizer,) = made.optim.optimizer.optimizers
    assert (optimizer._owner.__name__, optimizer.betas, optimizer.eps) == ("AdamW", (0.5, 0.95), 0.25)
    assert (optimizer.foreach, optimizer.fused, made.optim.max_norm) == (True, False, 1)
    assert (made.training.num_tokens_per_microbatch_per_dp_rank, made.parallelism.num_pp_microbatches) == (
        192,
        1,
    )
    assert (made.training.num_tokens_per_train_step, made.garbage_collector.gc_freq) == (-1, 7)
    assert (type(made.activation_remat).__name__, made.comm.backend) == ("FullActivationRematConfig", "fake")
    assert regions(made.model) and "loss" not in regions(made.model)
    assert made.validator.dataloader.dataset.dataset.source.path == "/held_out"


def test_the_keys_of_0_3_keep_their_meaning_in_a_recipe():
    config = configured(
        f"{RECIPE} {GROUPS} --training.local_batch_size 6 --training.global_batch_size 24 --training.max_norm 0.5"
        " --parallelism.pipeline_parallel_degree 2 --parallelism.pipeline_parallel_microbatch_size 2"
        " --lr_scheduler.warmup_steps 9 --checkpoint.interval 3 --comm.init_timeout_seconds 301"
    )
    made = config.made
    assert (made.training.num_tokens_per_microbatch_per_dp_rank, made.parallelism.num_pp_microbatches) == (
        128,
        3,
    )
    assert (made.training.num_tokens_per_train_step, config.tables["training"]["local_batch_size"]) == (
        12 * 64,
        6 * 64,
    )
    assert (made.optim.max_norm, made.optim.lr_scheduler.warmup_steps, made.checkpointer) == (0.5, 9, None)
    assert (made.comm.init_timeout_seconds, made.comm.train_timeout_seconds) == (301, 1860)


CONTEXT = {
    "checkpoint": "--checkpoint.enable",
    "validation": "--validation.enable",
    "profiling": "--profiling.enable_profiling --profiling.enable_memory_snapshot",
    "compile": "--compile.enable",
    "parallelism.pipeline_parallel_microbatch_size": "--parallelism.pipeline_parallel_degree 2",
    "parallelism.enable_async_tensor_parallel": "--parallelism.tensor_parallel_degree 2",
    "debug.moe_force_load_balance": "--model.name deepseek_v3",
}
"""Settings that must be enabled for a table or a key to have an effect."""
NOT_SETTINGS = {"job.config_file", "job.description", "quantize.linear", "quantize.grouped_mm"}
OF_A_REFUSED_MODE = {
    "activation_checkpoint.memory_budget",
    "activation_checkpoint.visualize_memory_budget_pareto",
}


def candidates(kind):
    literals = [
        one for part in (kind, *getattr(kind, "__args__", ())) for one in getattr(part, "__args__", ())
    ]
    if choices := [one for one in literals if isinstance(one, str)]:
        return [*choices, "4"] if str in kind.__args__ else choices
    return {bool: ["true", "false"], float: ["0.25"], object: ['[["a"]]']}.get(kind, ["4", "/x"])


@pytest.mark.slow
def test_no_key_is_silently_ignored():
    """For each key of 0.2.2, some value changes torchtitan's config, or the key is named in a warning or an error."""

    def outcome(flags):
        try:
            config = configured(f"--job.config_file tables.toml {flags}")
            made = load_adapter(VERSION).settings(config)
        except ConfigError as error:
            return str(error)
        return re.sub("0x[0-9a-f]+", "", repr((config.warnings, made)))

    ignored = set()
    for table, keys in SECTIONS.items():
        for key, kind in keys.items():
            name = f"{table}.{key}"
            context = CONTEXT.get(name, CONTEXT.get(table, ""))
            unchanged = outcome(context)
            assert "Config(" in unchanged
            if all(outcome(f"{context} --{name} {value}") == unchanged for value in candidates(kind)):
                ignored.add(name)
    assert ignored - NOT_SETTINGS == OF_A_REFUSED_MODE | {
        "training.mixed_precision_reduce"
    }  # It has one value.


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ("--activation_checkpoint.mode memory_budget", "activation_checkpoint.mode"),
        ("--parallelism.expert_tensor_parallel_degree 2", "parallelism.expert_tensor_parallel_degree"),
        ("--model.name llama4", "use torchtitan 0.2.2"),
        ("--training.dataset mine", "training.dataset is 'mine'"),
        ("--validation.enable --validation.seq_len 8", "validation.seq_len"),
        ("--training.max_context_length 8", "--training.max_context_length cannot override"),
        ("--dataloader.suffle", "such as dataloader.shuffle"),
        ("--lr_scheduler.decay_ratio 2", "decay_ratio must be"),
    ],
)
def test_a_refusal_names_the_key(flags, named):
    with pytest.raises(ConfigError, match=re.escape(named)):
        by_tables(flags)


@pytest.mark.parametrize("model", ["llama3", "deepseek_v3", "gpt_oss"])
def test_context_parallelism_on_gpus_gathers_keys_and_values_as_before(model, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    made = by_tables(f"--model.name {model} --parallelism.context_parallel_degree 2")
    assert all("AllGatherKV" in type(one.attention.inner_attention).__qualname__ for one in made.model.layers)
    assert "HeadTail" in type(made.parallelism.context_parallel_load_balancer).__qualname__


def test_a_full_validation_pass_with_data_parallelism_is_refused_by_check(capsys):
    Path("run.toml").write_text(
        "validation.enable = true\nfault_tolerance.enable = true\nlaunch.ranks_per_replica = 2"
    )
    assert main(["check", "run.toml"]) == 2
    assert "validation.steps is -1" in capsys.readouterr().err


# --- recipes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["check", "simulate --policy=checkpoint --seeds=1"])
def test_the_price_of_an_absence_takes_one_call_of_the_recipe(command, capsys):
    Path("loud_recipes.py").write_text(
        "import my_recipes\ndef small_llama():\n    print('CALLED')\n    return my_recipes.small_llama()"
    )
    Path("loud.toml").write_text(Path("my_run.toml").read_text().replace("my_recipes", "loud_recipes"))
    assert main([*command.split(), "loud.toml"]) == 0
    assert capsys.readouterr().out.count("CALLED") == 1


def test_the_documented_recipe_passes_check_without_a_warning(capsys):
    assert main(["check", "my_run.toml"]) == 0
    assert not capsys.readouterr().err
    assert settings("--job.config_file my_run.toml").optim.optimizer.optimizers[0].lr == 3e-4


def test_torchtitans_own_flags_mean_what_they_do_in_its_loader(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    line = f'{RECIPE} --output-dir /out --override a.b,c.d --override e.f={{"x":1}} --comm-backend fake'
    ours, theirs = settings(line), stock("config.ConfigLoader")().load(line.split())
    assert re.sub("0x[0-9a-f]+", "", repr(ours)) == re.sub("0x[0-9a-f]+", "", repr(theirs))


def test_print_config_shows_the_overrides_and_exits(capsys):
    with pytest.raises(SystemExit, match="0"):
        configured(f"{RECIPE} --print-config --training.steps 1234")
    assert "steps=1234" in capsys.readouterr().out


def test_overrides_reach_the_recipe_and_its_model():
    made = settings(
        f"{RECIPE} {GROUPS} --training.max_context_length 32 --training.num_tokens_per_train_step 128"
        " --parallelism.no_enable_sequence_parallel --checkpointer.interval 5 --resume-step 10"
        " --activation_remat false --output-dir /out"
    )
    unsplit = stock("config.parallelism.ParallelismConfig")(enable_sequence_parallel=False)
    expected = sys.modules["my_recipes"].small_llama(32, unsplit).model
    assert repr(made.model.norm.sharding_config) == repr(expected.norm.sharding_config)
    assert (made.model.max_context_length, made.training.num_tokens_per_train_step) == (32, 64)
    assert (made.checkpointer.interval, made.checkpointer.load_step, made.activation_remat) == (5, 10, None)
    assert made.checkpointer.folder == "/out/checkpoint"
    assert made.parallelism.pipeline_parallel_schedule == "Interleaved1F1B"  # The recipe's own default.


def test_an_override_does_not_change_torchtitans_shared_datasets():
    before = repr(stock("components.data.text_datasets.DATASETS"))
    made = settings(
        "--module llama3 --config llama3_debugmodel --dataloader.dataset.dataset.source.split test"
    )
    assert made.dataloader.dataset.dataset.source.split == "test"
    assert repr(stock("components.data.text_datasets.DATASETS")) == before


def test_a_short_name_of_0_3_warns_with_the_new_batch():
    (warning,) = configured("--module llama3 --config llama3_8b").warnings
    assert "torchtitan_recipes.models.llama3:llama3_8b" in warning and "131072 tokens" in warning


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ("--config fixed --training.max_context_length 32", "a parameter named seq_len"),
        ("--config fixed --parallelism.expert_parallel_degree 2", "a parameter named parallelism"),
        ("--resume-step 3", "needs a checkpointer"),
        (f"{GROUPS} --comm-backend fake", "comm.backend is 'fake'"),
        (f"{GROUPS} --training.num_tokens_per_train_step 65", "training.num_tokens_per_train_step is 65"),
        ("--training.local_batch_size 2 --training.num_tokens_per_microbatch_per_dp_rank 8", "remove one"),
        ("--dataloader.dataset_path /data", "set the data in the recipe"),
        ("--compile.enable", "compile is not a field"),
        ("--checkpointer.keep_latest_k 1", "at least 2 checkpoint"),
        ("activation-checkpoint:full", "is not understood"),
    ],
)
def test_an_override_that_cannot_apply_is_refused(flags, named):
    with pytest.raises(ConfigError, match=re.escape(named)):
        settings(f"{RECIPE} {flags}")


# --- an unknown version ------------------------------------------------------------------------------------------------


@pytest.fixture
def unknown_version(monkeypatch):
    require.cache_clear()
    monkeypatch.setattr(versions, "installed", {"torchtitan": "0.6.0", "torch": "2.16.0"}.get)


def test_an_unknown_version_that_fits_gets_a_warning(unknown_version, capsys):
    assert main(["check", "my_run.toml"]) == 0
    assert "torchtitan 0.6.0 is newer than 0.5" in capsys.readouterr().err


@pytest.mark.parametrize("change", ["method", "parameter", "import", "field", "key"])
def test_an_unknown_version_that_differs_is_refused_by_name(change, unknown_version, monkeypatch, capsys):
    engine, optim = stock("training_engine.TrainingEngine"), stock("components.optim.Optim").Config
    if change == "method":
        monkeypatch.delattr(engine, "load_checkpoint")
    elif change == "parameter":
        monkeypatch.setattr(engine, "forward_backward", lambda self, batches: None)
    elif change == "import":
        monkeypatch.delattr("torchtitan.components.loss.ChunkedLossWrapper")
    elif change == "key":
        parallelism = stock("config.parallelism.ParallelismConfig")
        monkeypatch.delitem(parallelism.__dataclass_fields__, "fsdp_defer_gradient_reduction")
        monkeypatch.delattr(parallelism, "fsdp_defer_gradient_reduction")
    else:
        monkeypatch.setitem(optim.__annotations__, "lookahead", int)
    named = {
        "method": "TrainingEngine.load_checkpoint is missing",
        "parameter": "forward_backward has no parameter global_loss_token_counts",
        "import": "torchtitan.components.loss.ChunkedLossWrapper is missing",
        "field": "Optim.Config has the new field lookahead",
        "key": "its config has no key parallelism.fsdp_defer_gradient_reduction. Upgrade torchft-plus",
    }[change]
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.setenv(name, "1")
    for start in (
        lambda: main(["check", "my_run.toml"]),
        lambda: entry.main(["--job.config_file", "tables.toml"]),
    ):
        assert start() == 2
        assert named in capsys.readouterr().err


def test_the_contract_looks_for_a_moved_key_where_the_versions_class_says(
    unknown_version, monkeypatch, capsys
):
    titan = importlib.import_module("torchft_plus.titan.v04.installed").TITAN
    key = "parallelism.fsdp_defer_gradient_reduction"
    monkeypatch.setattr(titan, "moved_keys", {**titan.moved_keys, key: "parallelism.storage.defer"})
    assert main(["check", "my_run.toml"]) == 2
    assert "its config has no key parallelism.storage.defer" in capsys.readouterr().err

    storage = dataclasses.make_dataclass("Storage", [("defer", bool, False)])
    parallelism = stock("config.parallelism.ParallelismConfig")
    later = dataclasses.make_dataclass(
        "Later", [("storage", storage, dataclasses.field(default_factory=storage))]
    )
    monkeypatch.setitem(parallelism.__dataclass_fields__, "storage", *dataclasses.fields(later))
    monkeypatch.delitem(parallelism.__dataclass_fields__, "fsdp_defer_gradient_reduction")
    assert load_adapter(VERSION)


def test_the_contract_has_every_key_that_the_adapter_uses():
    """A key is used as a chain of attributes of the config or one of its tables, or through the version's class."""
    titan = importlib.import_module("torchft_plus.titan.v04.installed").TITAN
    tables = "|".join(field.name for field in dataclasses.fields(stock("trainer.Trainer").Config))
    patterns = (
        rf"(?<![\w.])(?:made|settings|config|[\w.]*(?:trainer|engine)\.config)\.((?:{tables})\b[\w.]*)",
        r"(?<![\w.])(?:self\._)?((?:training|parallelism)\.\w+)",
    )
    used = set()
    package = Path(entry.__file__).parent / "v04"
    for file in package.glob("*.py"):
        if file.name == "version_0_5.py" and VERSION < (0, 5):
            continue
        tree = ast.parse(file.read_text())
        called = {node.func for node in ast.walk(tree) if isinstance(node, ast.Call)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and node not in called:
                used |= {found[1] for one in patterns if (found := re.fullmatch(one, ast.unparse(node)))}
            elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("value_of", ".set_value")):
                used |= {key.value for key in node.args[1:2] if isinstance(key, ast.Constant)}
    assert {"training.steps", "parallelism.fsdp_defer_gradient_reduction"} <= used
    # The dataloader's class is the recipe's choice, so its fields are looked up when they are needed.
    unchecked = {key for key in used if not any(f"{one}.".startswith(f"{key}.") for one in titan.used_keys)}
    assert {key for key in unchecked if not key.startswith("dataloader.")} == set()


# --- attention ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("window", [-1, 2])
@pytest.mark.filterwarnings("ignore:flex_attention called without", "ignore:return_lse")
def test_attention_on_a_cpu_equals_flex_attention(window):
    from torchft_plus.titan.v04.attention import _forward

    torch.manual_seed(0)
    q, k, v = torch.randn(12, 4, 8), torch.randn(12, 2, 8), torch.randn(12, 2, 8)
    positions = torch.tensor([0, 1, 2, 3, 4, 0, 0, 1, 2, 3, 4, 5])
    metadata = stock("models.common.attention.create_varlen_metadata_for_document")(
        positions, max_num_documents=5, max_context_length=12
    )
    if VERSION >= (0, 5):
        metadata = dataclasses.replace(metadata, window_size=(window, 0))
    output, normalizer = _forward(
        SimpleNamespace(window_size=(window, 0)),
        q,
        k,
        v,
        attention_metadata=metadata,
        out_transform=lambda *both: both,
    )
    document = (positions == 0).cumsum(0)

    def sees(batch, head, query, key):
        return (document[query] == document[key]) & (key <= query) & (query - key <= window % 100)

    mask = create_block_mask(sees, 1, None, 12, 12, device="cpu")
    inputs = [one.transpose(0, 1)[None] for one in (q, k, v)]
    with torch.compiler.set_stance("force_eager"):
        expected, lse = flex_attention(*inputs, block_mask=mask, enable_gqa=True, return_lse=True)
    torch.testing.assert_close((output, normalizer), (expected[0].transpose(0, 1), lse[0].T))
