"""Run files become the installed torchtitan's own config."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pytest

if importlib.util.find_spec("torchtitan") is None:  # Importing it needs our patches.
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import ROOT

from torchft_plus.core.config import ConfigError
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read

pytestmark = pytest.mark.titan

CONFIGS = sorted((ROOT / "configs").glob("llama3_*.toml"))


@pytest.fixture
def settings() -> Any:
    version = versions.check_installed()
    return lambda config: load_adapter(version).settings(complete(config, version))


@pytest.mark.parametrize("file", CONFIGS, ids=lambda file: file.stem)
def test_shipped_run_files_become_torchtitans_own_config(file: Path, settings: Any) -> None:
    arguments = ["--job.config_file", str(file), "--training.steps", "80"]
    config = settings(read(arguments, {"TORCHFT_LIGHTHOUSE": "lighthouse:1"}))
    large = "8b" in file.stem
    assert config.training.steps == 80
    dtype = (
        config.precision.param_dtype
        if versions.check_installed() >= (0, 5)
        else config.training.mixed_precision_param
    )
    assert dtype == ("bfloat16" if large else "float32")
    if versions.check_installed() >= (0, 4):
        length, saves, schedule = (
            config.model.max_context_length,
            config.checkpointer,
            config.optim.lr_scheduler,
        )
        assert len(config.model.layers) == (32 if large else 6)
    else:
        length, saves, schedule = config.training.seq_len, config.checkpoint.enable, config.lr_scheduler
        name = config.model.flavor if hasattr(config, "model") else config.model_spec.flavor
        assert name == ("8B" if large else "debugmodel")
    assert (length, bool(saves), schedule.warmup_steps) == ((8192, True, 2000) if large else (64, False, 5))


def test_torchtitans_own_arguments_are_applied_and_its_refusals_are_reported(
    tmp_path: Path, settings: Any
) -> None:
    file = tmp_path / "run.toml"

    def load(text: str, *arguments: str) -> Any:
        file.write_text(text)
        return settings(read(["--job.config_file", str(file), *arguments], {}))

    loaded = load("[checkpoint]\nasync_mode = 'async'\n", "--checkpoint.enable", "--debug.no_deterministic")
    version = versions.check_installed()
    checkpoint = loaded.checkpointer if version >= (0, 4) else loaded.checkpoint
    assert (checkpoint.async_mode, getattr(checkpoint, "enable", True)) == ("async", True)
    assert loaded.debug.deterministic is False
    if version >= (0, 4):
        with pytest.raises(ConfigError, match="no_such_key"):
            load("", "--training.no_such_key", "1")
    else:
        with pytest.raises(SystemExit) as ended:
            load("", "--training.no_such_key", "1")
        assert ended.value.code == 2
    if version >= (0, 3):
        for text, part in {
            "[model]\nflavor = '9B'": "model.flavor is '9B', expected one of debugmodel",
            "[model]\nname = 'llama9'": "model.name is 'llama9'",
            "[experimental]\ncustom_import = 'own'": "experimental.custom_import has no counterpart",
            "[checkpoint]\nenable = true\nkeep_latest_k = 1": "torchtitan rejects the configuration",
            "[validation]\nenable = true\nseq_len = 4": "validation.seq_len is 4",
        }.items():
            with pytest.raises(ConfigError, match=part):
                load(text)
