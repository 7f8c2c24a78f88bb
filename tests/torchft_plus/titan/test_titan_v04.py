"""The parts of the adapter that only torchtitan 0.4 and 0.5 need, against its real classes."""

from __future__ import annotations

import importlib
import itertools
import signal
import tarfile
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from titan_runs import ROOT, Runs

from torchft_plus.config.strict_table import ConfigError
from torchft_plus.data.streams.checked_reader import CheckedReader
from torchft_plus.data.streams.reader_state import from_json, to_json
from torchft_plus.titan import assets, versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read

pytestmark = [
    pytest.mark.titan,
    pytest.mark.torchtitan("0.4", "0.5"),
    pytest.mark.e2e,
    pytest.mark.timeout(400),
]
DILOCO = ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=2")


def find(name):
    load_adapter(versions.check_installed())
    module, _, member = name.partition(":")
    return getattr(importlib.import_module(module), member) if member else importlib.import_module(module)


def plugin(folder, text="", *arguments):
    (folder / "run.toml").write_text(f"{text}\n[fault_tolerance]\nenable = true\ngroup_size = 2\n")
    environment = {"TORCHFT_LIGHTHOUSE": "localhost:1", "REPLICA_ID": "0"}
    return read(["--job.config_file", str(folder / "run.toml"), *arguments], environment)


@pytest.fixture
def runs(tmp_path):
    started = Runs(tmp_path)
    yield started
    started.close()


def open_stream(tmp_path, shuffle):
    data, states = find("torchtitan.components.data"), find("torchft_plus.titan.v04.loader_state")
    states.write_cursors_as_json()
    dataset = find("torchtitan.components.data.text_datasets:DATASETS")["c4"]
    source = type(dataset.source)(
        path="json", split="train", load_dataset_kwargs={"data_files": str(tmp_path / "text/data.json")}
    )
    packed = data.ConcatThenSplitPackingConfig(dataset=find("dataclasses:replace")(dataset, source=source))
    tokenizer = find("torchtitan.components.tokenizer:HuggingFaceTokenizer").Config()
    config = data.GrainDataLoader.Config(dataset=packed, shuffle=shuffle, streaming_shuffle_buffer_size=4)
    named = {"dp_world_size": 2, "dp_rank": 1, "max_context_length": 64, "num_tokens_per_microbatch": 128}
    named["tokenizer"] = tokenizer.build(tokenizer_path=str(tmp_path / "tokenizer"))
    return config.build(**named)


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_streamed_dataset_resumes_from_a_state_in_json(tmp_path, shuffle):
    states = find("torchft_plus.titan.v04.loader_state")
    assets.make(tmp_path, count=60)
    first, second = open_stream(tmp_path, shuffle), open_stream(tmp_path, shuffle)
    try:
        list(itertools.islice(first, 7))
        text = to_json(states.LoaderState(first).state_dict())
        assert "json_cursor" in text
        states.LoaderState(second).load_state_dict(from_json(text)[1])
        for one, other in itertools.islice(zip(first, second, strict=True), 60):
            assert torch.equal(one.input, other.input)
    finally:
        first.close()
        second.close()


@pytest.mark.parametrize("same_process", [False, True])
def test_a_cursor_that_another_process_pickled_is_not_loaded_and_the_stream_is_read_again(
    tmp_path, monkeypatch, same_process
):
    states = find("torchft_plus.titan.v04.loader_state")
    loads = Mock(wraps=states.pickle.loads)
    monkeypatch.setattr(states, "pickle", SimpleNamespace(dumps=states.pickle.dumps, loads=loads))
    monkeypatch.setattr(states, "to_json", lambda cursor: None)
    assets.make(tmp_path, count=60)
    with closing(open_stream(tmp_path, shuffle=False)) as first:
        list(itertools.islice(first, 7))
        text = to_json({"position": 7, "epoch": 0, "state": states.LoaderState(first).state_dict()})
        expected = next(iter(first))
    if not same_process:
        monkeypatch.setattr(states, "_KEY", b"another key")
    with closing(open_stream(tmp_path, shuffle=False)) as second:
        reader = CheckedReader(
            second, "0", Mock(), saver=states.LoaderState(second), epochs=1, note_every=1, state_every=None
        )
        reader.adopt({"0": (7, text)})
        reader.seek(7)
        assert torch.equal(next(reader)[0].input, expected.input)
    assert any(call.args[0].hex() in text for call in loads.call_args_list) == same_process


def test_qk_clipping_is_refused_unless_groups_may_differ(tmp_path):
    attention = find("torchtitan.models.kimi_k2_7.qk_clip:QKClipFlexInnerAttention").Config()
    refuse = find("torchft_plus.titan.v04.hooks:refuse_qk_clip")
    refuse(plugin(tmp_path, "", *DILOCO), [attention])
    run = 'run = "torchtitan_recipes.tests.models.llama3:llama3_debugmodel"'
    config = complete(plugin(tmp_path, run), versions.check_installed())
    load_adapter(versions.check_installed()).settings(config)
    config.made.model.layers[0].attention.inner_attention = attention
    with pytest.raises(ConfigError, match="register_qk_clip_hook"):
        load_adapter(versions.check_installed()).settings(config)


def test_an_unknown_hook_of_torchtitan_is_refused_by_name_and_a_users_is_not(tmp_path):
    optim, parts = find("torchtitan.components.optim"), [torch.nn.Linear(2, 2)]
    adamw = optim.AdamW.Config(pattern=".*", moment_dtype="bfloat16")
    container = optim.OptimizersContainer.Config(optimizers=[adamw]).build(model_parts=parts)
    find("torchtitan.models.common.aux_loss:register_aux_loss_zero_hook")(container, parts, SimpleNamespace())
    container.register_step_post_hook(lambda *_: None)
    refuse = find("torchft_plus.titan.v04.hooks:refuse_unknown_hooks")
    refuse(plugin(tmp_path), container)
    container.register_step_post_hook(find("torchtitan.models.kimi_k2_7.qk_clip:qk_clip"))
    with pytest.raises(ConfigError, match=r"torchtitan\.models\.kimi_k2_7\.qk_clip\.qk_clip"):
        refuse(plugin(tmp_path), container)


@pytest.mark.parametrize("initial", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_checkpoint_of_torchtitan_0_3_is_refused_with_the_cause(runs, initial):
    """0.4 fuses weights that 0.3 kept apart."""
    with tarfile.open(ROOT / "tests/compat/fixtures/bf1a26e/titan_plain.tar.xz") as archive:
        archive.extractall(runs.folder, filter="data")
    stored = runs.folder / "dump/checkpoint/step-4"
    more = ("--checkpoint.folder=new", f"--checkpoint.initial_load_path={stored}") if initial else ()
    runs.start_lighthouse(expected=1)
    process = runs.start("group", 8, "--model.flavor=tiny", "--checkpoint.enable", *more, groups=2)
    assert process.wait(200) == 2, runs.tails()
    refusal = runs.log("group").rpartition("torchft-plus: ")[2]
    if initial:
        assert "Missing key" in refusal and "torchtitan version" in refusal
    else:
        assert "torchtitan 0.3 wrote it" in refusal and 'pip install ".[titan03]"' in refusal
    assert (stored / ".metadata").exists() and not runs.events("replica_0", "commit")


@pytest.mark.long
def test_diloco_survives_a_window_that_is_not_finite_and_so_does_its_ema(runs):
    runs.start_lighthouse(expected=1)
    assert runs.start("group", 8, *DILOCO, TITAN_INFINITE="3", TITAN_EMA="1").wait(200) == 0, runs.tails()
    assert [event["step"] for event in runs.events("replica_0", "skip")] == [2]
    assert runs.result("group")["step"] == 8 and runs.result("group")["ema_is_finite"]


@pytest.mark.parametrize("norm", [torch.inf, torch.nan])
def test_the_ema_of_diloco_skips_a_step_whose_gradient_norm_is_not_finite(norm):
    """Clipping turns an infinite gradient into NaN, which reaches the weights until the next sync resets them."""
    model = torch.nn.Linear(2, 2, bias=False)
    ema = find("torchtitan.components.optim:EMA").Config(decays=[0.5]).build(model_parts=[model])
    port = object.__new__(find("torchft_plus.titan.v04.port:Port"))
    port._optim, port._session = SimpleNamespace(ema=ema), SimpleNamespace(windowed=True)
    port._update(lambda: None)
    expected = (model.weight.detach() + 1) / 2
    for step, (step_norm, weight) in enumerate([(norm, torch.nan), (1.0, 1.0)], start=1):
        port.grad_norm = torch.tensor(step_norm)
        model.weight.data.fill_(weight)
        ema.step(step)
    torch.testing.assert_close(list(port._ema_tensors().values()), [expected])


@pytest.mark.long
def test_a_loss_that_is_not_finite_skips_the_step_with_a_constant_batch(runs):
    runs.start_lighthouse(expected=1)
    process = runs.start("group", 3, "--fault_tolerance.batch=constant", TITAN_INFINITE="2")
    assert process.wait(200) == 0, runs.tails()
    assert [event["step"] for event in runs.events("replica_0", "skip")] == [2]
    assert runs.result("group")["step"] == 3


@pytest.mark.long
def test_a_death_does_not_change_the_result_with_a_constant_batch_and_the_sdc_replayer(runs):
    arguments = (
        "--fault_tolerance.batch=constant",
        "--training.global_batch_size=3",
        "--fault_tolerance.virtual_groups=3",  # Otherwise the two runs split the data as two different stock jobs do.
        "--debug.deterministic",
    )
    arguments += ("--optimizer.eps=1e-3",)  # AdamW would otherwise magnify the rounding of tiny gradients.
    more = {"TITAN_SAVE": "1", "TITAN_SDC": "1"}
    runs.start_lighthouse(expected=1)
    assert runs.start("calm", 3, *arguments, **more).wait(300) == 0, runs.tails()
    runs.close()
    runs.start_lighthouse(expected=2)
    survivor = runs.start("struck", 3, *arguments, groups=2, **more)
    victim = runs.start("victim", 3, *arguments, groups=2, REPLICA_ID="replica_1", TITAN_DIE_IN_STEP="2")
    assert [survivor.wait(300), victim.wait(10)] == [0, -signal.SIGKILL], runs.tails()
    calm, struck = (torch.load(runs.folder / f"{name}.pt") for name in ("calm", "struck"))
    torch.testing.assert_close(struck, calm, rtol=0, atol=1e-6)
    assert runs.result("struck")["tokens"] == 3 * 3 * 32


@pytest.mark.long
def test_a_seed_checkpoint_is_written_without_a_lighthouse_and_then_loaded(runs):
    seeding = runs.start("seed", 2, "--checkpoint.enable", "--checkpoint.create_seed_checkpoint")
    assert seeding.wait(200) == 0, runs.tails()
    runs.start_lighthouse(expected=1)
    assert runs.start("group", 2, "--checkpoint.enable").wait(200) == 0, runs.tails()
    assert "step-0" in runs.log("group") and runs.result("group")["step"] == 2
