"""The OpenRLHF mixins against real DeepSpeed, and against the source of OpenRLHF, which cannot be imported without a GPU."""

import ast
import importlib.metadata
import inspect
from types import SimpleNamespace

import pytest
import torch
from forked_groups import assert_equal, events, run_rl
from rl_openrlhf import (
    MAX_NORM,
    MICRO_BATCHES,
    NOT_FINITE,
    Strategy,
    loss_of,
    make_model,
    make_optimizer,
    make_scheduler,
)
from support.forks import FRAMEWORKS
from support.seeding import FIRST_SEED

from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.rl import openrlhf

STEPS = 24


@pytest.mark.e2e
@pytest.mark.timeout(300)
def test_zero_2_trains_through_a_kill_like_plain_torch(tmp_path):
    """A group has one rank in bfloat16, or two in float32."""
    dtype, ranks = [("bfloat16", 1), ("float32", 2)][FIRST_SEED % 2]
    first, healed = run_rl(tmp_path, "openrlhf", FRAMEWORKS, ranks=ranks, dtype=dtype, kill=5, steps=STEPS)
    for result in [*first, *healed]:
        assert_equal(result["state"], first[0]["state"])
        assert result["counters"] == pytest.approx([STEPS - 1, *[0.01 * 0.95 ** (STEPS - 1)] * 2])
    assert not events(tmp_path, 0, "divergence") and events(tmp_path, 1, "commit")[-1]["contributed"]

    model, shares = make_model(), {}
    scheduler = make_scheduler(optimizer := make_optimizer(model))
    for group in range(2):
        for commit in events(tmp_path, group, "commit"):
            shares.setdefault(commit["step"] - 1, []).extend([group] if commit["contributed"] else [])
    assert {(step, group) for step in range(4) for group in {0, 1} - {*shares[step]}} == NOT_FINITE
    # The kill may come before the last commit is logged.
    shares[4] = [0, 1]
    for step in filter(shares.get, range(STEPS)):
        parts = [
            (group, rank, micro)
            for group in shares[step]
            for rank in range(ranks)
            for micro in range(MICRO_BATCHES)
        ]
        optimizer.zero_grad()
        torch.stack([loss_of(model, step, *part) for part in parts]).mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        scheduler.step()
    tolerance = 1e-5 if dtype == "float32" else 5e-3
    trained = {name: one.float() for name, one in first[0]["state"].items()}
    torch.testing.assert_close(trained, dict(model.named_parameters()), rtol=0, atol=tolerance)


def source_of(path):
    return importlib.metadata.distribution("openrlhf").locate_file(f"openrlhf/{path}").read_text()


def methods_of(source, name):
    (found,) = [one for one in ast.parse(source).body if getattr(one, "name", "") == name]
    return {one.name: one for one in found.body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}


def signature_of(method):
    arguments = method.args
    names = [one.arg for one in [*arguments.args, *arguments.kwonlyargs]]
    return names, [*map(ast.unparse, arguments.defaults)], bool(arguments.vararg), bool(arguments.kwarg)


@pytest.mark.parametrize(
    ("ours", "path", "theirs", "names"),
    [
        (
            "ReplicatedStrategy",
            "utils/deepspeed/deepspeed.py",
            "DeepspeedStrategy",
            "prepare backward optimizer_step",
        ),
        (
            "PublishingTrainer",
            "trainer/ray/ppo_actor.py",
            "ActorPPOTrainer",
            "_init_vllm_sync_group broadcast_to_vllm",
        ),
        ("PullingWorker", "trainer/ray/vllm_worker_wrap.py", "WorkerWrap", "update_weight"),
        ("PullingWorker", "trainer/ray/vllm_engine.py", "RolloutRayActor", "update_weight"),
    ],
)
def test_overrides_have_the_signatures_of_openrlhf(ours, path, theirs, names):
    own, real = methods_of(inspect.getsource(openrlhf), ours), methods_of(source_of(path), theirs)
    assert (own.keys() & real.keys()) - {"__init__"} == set(names.split())
    for name in names.split():
        assert signature_of(own[name]) == signature_of(real[name])


@pytest.mark.parametrize(
    ("path", "name", "used"),
    [
        ("utils/deepspeed/deepspeed.py", "DeepspeedStrategy", "self.args model.model"),
        ("trainer/ray/ppo_actor.py", "ActorPPOTrainer", "self.strategy self.actor self.vllm_engines"),
        (
            "trainer/ray/ppo_actor.py",
            "ActorPPOTrainer",
            "engine.update_weight.remote engine.reset_prefix_cache.remote",
        ),
        ("trainer/ray/vllm_worker_wrap.py", "WorkerWrap", "self.model_runner.model.load_weights"),
    ],
)
def test_openrlhf_has_the_attributes_that_we_use(path, name, used):
    nodes = (node for method in methods_of(source_of(path), name).values() for node in ast.walk(method))
    assert set(used.split()) <= {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)}


@pytest.mark.parametrize("option", [*openrlhf.UNSUPPORTED_OPTIONS, "ds.tensor_parallel_size"])
def test_an_unsupported_option_of_openrlhf_is_refused_by_name(option):
    assert f'"--{option}"' in source_of("cli/train_ppo_ray.py")
    table, key = option.split(".")
    with pytest.raises(SettingsError, match=f"--{option}"):
        Strategy(SimpleNamespace(**{table: SimpleNamespace(**{key: 2})})).prepare((None, {}))
