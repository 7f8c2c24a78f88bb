"""The parts of the adapter that only torchtitan 0.4 and 0.5 need, against its real classes."""

from __future__ import annotations

import importlib
import itertools
import tarfile
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
from in_process import CONSTANT, ELASTIC, STOCK, micro_batches
from titan_runs import ROOT, Runs

from torchft_plus.core.config import ConfigError
from torchft_plus.core.data.streams.checked_reader import CheckedReader
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.titan import assets, versions
from torchft_plus.titan.adapters import load_adapter
from torchft_plus.titan.config import read

pytestmark = [
    pytest.mark.titan,
    pytest.mark.torchtitan("0.4", "0.5"),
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


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("shuffle", [False, True])
def test_a_streamed_dataset_resumes_from_a_state_in_json(tmp_path, shuffle):
    states = find("torchft_plus.titan.v04.loader_state")
    assets.make(tmp_path, count=60)
    first, second = open_stream(tmp_path, shuffle), open_stream(tmp_path, shuffle)
    try:
        list(itertools.islice(first, 7))
        text = to_json(states.LoaderState(first).state_dict())
        assert "json_cursor" in text
        states.LoaderState(second).load_state_dict(from_json(text))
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


@pytest.mark.parametrize(
    ("recipe", "losses", "routed", "cause"),
    [
        ("llama3:llama3_debugmodel", 8, 9, ""),
        ("llama3:llama3_debugmodel", [8, 7], 8, "multi-token"),
        ("qwen3:qwen3_moe_debug", 8, 8, "BatchWiseLoadBalanceLoss"),
        ("deepseek_v3:deepseek_v3_debugmodel", 8, 8, ""),
        ("deepseek_v3:deepseek_v3_debugmodel", 8, 9, "normalized"),
    ],
)
def test_a_loss_that_needs_the_whole_batch_is_named(recipe, losses, routed, cause):
    model = find(f"torchtitan_recipes.tests.models.{recipe}")().model
    batch = SimpleNamespace(loss_token_counts=torch.tensor(losses), routing_token_counts=torch.tensor(routed))
    difference = find("torchft_plus.titan.v04.batch_losses:BatchLosses")(model).difference(batch)
    assert cause in difference and bool(difference) == bool(cause)


def test_an_overridden_loader_keeps_its_share_and_all_shares_use_one_source(job, monkeypatch):
    source = find("torchtitan.components.data:IndexedJsonlSource")
    opened, stock = [], source.__init__
    monkeypatch.setattr(source, "__init__", lambda *given, **named: opened.append(stock(*given, **named)))
    whole = job.train(1, CONSTANT, "--override own_loader.fresh", groups=2)
    assert len(set(whole.batches)) == 2 and len(opened) == 1
    assert (
        job.train(1, ELASTIC, "--override own_loader.fresh", groups=2, replica=1).batches == whole.batches[1:]
    )


def test_only_a_users_engine_delays_the_gradients_and_its_own_state_is_registered(job):
    port = job.build(1).trainer.ft_session.port
    assert not port.gradients_change_late()
    port._engine.__class__ = type("Engine", (type(port._engine),), {"forward_backward": None})
    port._engine.register_shared_state = register = Mock()
    port.register_state(manager := Mock())
    assert port.gradients_change_late() and register.call_args.args == (manager.state,)


def test_a_warm_up_leaves_no_trace_in_the_counters_the_schedule_or_the_data(job, monkeypatch):
    stock = job.train(1, STOCK)
    standby = Mock(was_one=lambda: False, is_waiting=lambda: True)
    monkeypatch.setattr("torchft_plus.titan.training.session.standby", standby)
    group = job.build(2, *DILOCO)
    assert group.state == replace(stock.attempts[0].before, weights=stock.state.weights)
    assert all(parameter.grad is None for parameter in group.parameters)
    assert group.train().batches[0] == stock.batches[0]


def test_a_warm_up_computes_two_of_a_steps_micro_batches(job, monkeypatch):
    standby = Mock(was_one=lambda: False, is_waiting=lambda: True)
    monkeypatch.setattr("torchft_plus.titan.training.session.standby", standby)
    engine = find("torchtitan.training_engine:TrainingEngine")
    name = "_non_pp_forward_backward_microbatch"
    with patch.object(engine, name, autospec=True, side_effect=getattr(engine, name)) as computed:
        group = job.build(1, ELASTIC, micro_batches(5))
    assert computed.call_count == 2
    assert len(group.train().batches) == 5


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


@pytest.mark.e2e
def test_a_checkpoint_of_torchtitan_0_3_is_refused_with_the_cause(runs):
    """0.4 fuses weights that 0.3 kept apart."""
    with tarfile.open(ROOT / "tests/compat/fixtures/bf1a26e/titan_plain.tar.xz") as archive:
        archive.extractall(runs.folder, filter="data")
    stored = runs.folder / "dump/checkpoint/step-4"
    runs.start_lighthouse(expected=1)
    process = runs.start("group", 8, "--model.flavor=tiny", "--checkpoint.enable", groups=2)
    assert process.wait(200) == 2, runs.tails()
    refusal = runs.log("group").rpartition("torchft-plus: ")[2]
    assert "torchtitan 0.3 wrote it" in refusal and 'pip install ".[titan03]"' in refusal
    assert (stored / ".metadata").exists() and not runs.events("replica_0", "commit")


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
