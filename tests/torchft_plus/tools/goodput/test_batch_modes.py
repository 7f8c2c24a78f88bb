"""What an absent group costs in each batch mode: the model, ``simulate FILE`` and ``check``."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path
from statistics import mean

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from torchft_plus.cli import main
from torchft_plus.core.config import RunFile
from torchft_plus.core.manager.protocol.microbatches import assign
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.tools.goodput.absence import absence_of
from torchft_plus.tools.goodput.failures import Failure, failures_of
from torchft_plus.tools.goodput.recovery import Recovery
from torchft_plus.tools.goodput.run_batch import batch_of
from torchft_plus.tools.goodput.scenario import Scenario
from torchft_plus.tools.goodput.sharing import Sharing
from torchft_plus.tools.goodput.study import run_policy

CONFIGS = Path(__file__).parents[4] / "configs"
LLAMA = CONFIGS / "llama3_8b_mi300.toml"
RECOVERY = Recovery((0.1,), (5.1,), (0.1,))
CONSTANT = Scenario(
    replicas=4,
    hours=1_200 / 3_600,
    step_s=12.0,
    restart_s=90.0,
    state_gb=1.0,
    bandwidth_gbps=8.0,
    reduce_share=0.0,
    apply_share=0.0,
    reconfigure_s=0.0,
)


@pytest.mark.parametrize(
    ("changes", "victim", "lost_s"),
    [
        # Four steps of 24 s until it joins at 216 s, and one each for its fetch, its idle step and its proof.
        ({}, 0, 7 * 12),
        ({"idle_steps": 2}, 0, 8 * 12),
        # Six steps of 16 s until 216 s, and the same three.
        ({"micro_batches": 3}, 0, 9 * 4),
        # The spare computes after the others in the step of the death. The proof doubles another step.
        ({"spares": 1}, 0, 2 * 12),
        ({"spares": 1}, 3, 12),
        # The step of the death is normal. Four long ones follow until 228 s.
        ({"recomputes": False}, 0, 7 * 12),
        ({"max_micro_batches": 1}, 0, 12),
        # The step begins again at 214 s, when the group has the state.
        ({"batch": "wait"}, 0, 94),
        ({"min_replicas": 4}, 0, 94),
    ],
)
def test_a_death_at_123_seconds_costs_what_a_worked_example_gives(changes, victim, lost_s) -> None:
    scenario = replace(CONSTANT, **changes)
    account = run_policy("ours", scenario, [Failure(123.0, victim)], RECOVERY, 0)
    assert account.stall_s == pytest.approx(lost_s)
    short_steps = 10 if scenario.max_micro_batches else 0 if scenario.recomputes else 1
    assert account.goodput == pytest.approx(
        ((1_200 - lost_s) // 12 * (4 - scenario.spares) - short_steps) / 400
    )


@settings(max_examples=30)
@given(st.integers(1, 9), st.integers(1, 40), st.integers(0, 2), st.integers(0, 4))
def test_the_load_is_that_of_the_real_assignment(present, num_microbatches, spares, most) -> None:
    sharing = Sharing(
        groups=9, batch="constant", num_microbatches=num_microbatches, spares=spares, max_micro_batches=most
    )
    policy = pb.BatchPolicy(shards=num_microbatches, active_groups=9 - spares, max_micro_batches=most)
    now, normal = (list(map(len, assign(policy, dict.fromkeys(range(n), ())).values())) for n in (present, 9))
    assert (sharing.load(present), sharing.batch_kept(present)) == (max(now), sum(now) / sum(normal))


@settings(max_examples=30)
@given(st.integers(0, 999), st.integers(0, 3), st.integers(1, 4), st.booleans(), st.integers(0, 2))
def test_a_run_recovers_from_any_burst_of_failures(seed, spares, least, recomputes, most) -> None:
    stormy = replace(CONSTANT, mtbf_s=40.0, lighthouse_mtbf_s=300.0, state_gb=20.0, spares=spares)
    stormy = replace(stormy, min_replicas=least, recomputes=recomputes, max_micro_batches=most)
    one, two = (
        run_policy("ours", replace(stormy, hours=hours), failures_of(stormy, seed), RECOVERY, seed)
        for hours in (1, 2)
    )
    assert 0 < one.goodput <= 1 - spares / 4
    assert 2 * two.goodput - one.goodput == pytest.approx(1 - spares / 4)


def _scenario_of(capsys, *words: str) -> Scenario:
    assert main(["simulate", *words, "--policy=checkpoint", "--seeds=1", "--json"]) == 0
    values = json.loads(capsys.readouterr().out)["scenario"]
    return Scenario(**values | {"lighthouse_mtbf_s": math.inf})


@pytest.mark.parametrize("name", ["mi300", "h100"])
def test_the_shipped_file_keeps_its_goodput_through_a_crash_every_180_seconds(name, capsys) -> None:
    scenario = _scenario_of(capsys, str(CONFIGS / f"llama3_8b_{name}.toml"), "--preset=crash-every-180s")
    assert scenario.sharing == Sharing(groups=16, batch="constant", num_microbatches=96, min_groups=12)
    assert scenario.sync_every == 1
    accounts = [
        run_policy("ours", scenario, failures_of(scenario, seed), RECOVERY, seed) for seed in range(3)
    ]
    assert mean(account.goodput for account in accounts) >= 0.93


def test_flags_override_the_file_and_imply_a_constant_batch(capsys) -> None:
    sharing = _scenario_of(capsys, str(LLAMA), "--replicas=17", "--spares=1").sharing
    assert (sharing.groups, sharing.active, sharing.num_microbatches) == (17, 16, 96)
    assert _scenario_of(capsys, str(LLAMA), "--batch=elastic").batch == "elastic"
    assert _scenario_of(capsys, "--micro-batches=4").batch == "constant"


def test_the_batch_is_constant_unless_the_file_asks_for_another(capsys, tmp_path) -> None:
    assert _scenario_of(capsys).batch == "constant"
    file = tmp_path / "run.toml"
    for keys, batch in (("", "constant"), ('batch = "elastic"', "elastic"), ('batch = "wait"', "wait")):
        file.write_text(f'[launch]\nreplicas = 2\ncommand = ["true"]\n[fault_tolerance]\n{keys}\n')
        assert _scenario_of(capsys, str(file)).batch == batch


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--spares=16", "spares is 16: give 0 to 15"),
        ("--spares=1 --batch=elastic", "use a constant batch"),
        ("--micro-batches=0", "micro_batches is 0"),
        ("--min-replicas=17", "min_replicas is 17"),
        ("missing.toml", "missing.toml"),
    ],
)
def test_an_impossible_batch_is_refused(words, message, capsys) -> None:
    assert main(["simulate", *words.split()]) == 2
    assert message in capsys.readouterr().err


SEVENTEEN = "--launch.replicas=17 --fault_tolerance.group_size=17"


@pytest.mark.parametrize(
    ("overrides", "kept", "remedy", "applied", "kept_then"),
    [
        ("", 6 / 7, "active_groups = 16", f"{SEVENTEEN} --fault_tolerance.active_groups=16", 1),
        (
            "--training.global_batch_size=-1",
            0.5,
            "virtual_groups = 16",
            f"{SEVENTEEN} --fault_tolerance.virtual_groups=16",
            1,
        ),
        (
            "--training.local_batch_size=8 --training.global_batch_size=1024",
            0.5,
            "micro-batch by 4",
            "--training.local_batch_size=2",
            0.8,
        ),
        (
            "--fault_tolerance.min_replica_size=16",
            0,
            "to 15 or less",
            "--fault_tolerance.min_replica_size=15",
            6 / 7,
        ),
        (
            "--parallelism.data_parallel_shard_degree=-1 --parallelism.tensor_parallel_degree=2",
            12 / 13,
            "hot spare",
            f"{SEVENTEEN} --fault_tolerance.active_groups=16",
            1,
        ),
    ],
)
def test_the_remedy_for_a_titan_file_does_what_it_says(overrides, kept, remedy, applied, kept_then) -> None:
    def absence(words: str):
        last = {word.partition("=")[0]: word for word in words.split()}
        return absence_of(batch_of(RunFile.load(LLAMA, list(last.values()))))

    assert absence(overrides).speed_kept == pytest.approx(kept)
    assert remedy in absence(overrides).remedy
    assert absence(f"{overrides} {applied}").speed_kept == pytest.approx(kept_then)


@pytest.mark.parametrize(
    ("keys", "kept", "text"),
    [
        ("", 0.5, "This assumes that the script uses a constant batch of 8"),
        (
            "",
            0.5,
            "Cheapest remedy: Divide the script's batch size by 4, and set virtual_groups = 32",
        ),
        (
            "virtual_groups=32",
            0.8,
            "takes 11 % of the devices, so it pays only if a group is absent for over 56 %",
        ),
        ("virtual_groups=7", 1, "the run keeps its speed"),
        ("max_micro_batches=1", 0.875, "max_micro_batches shrinks the batch"),
        ("batch=elastic", 0.875, "the batch shrinks"),
        ("batch=wait", 0, "the others wait for it"),
    ],
)
def test_check_prints_the_price_of_an_absent_group(keys, kept, text, capsys) -> None:
    words = ["--replicas=8", *(f"--fault_tolerance.{key}" for key in keys.split()), __file__]
    assert main(["check", *words]) == 0
    assert text in capsys.readouterr().out
    assert main(["check", "--json", *words]) == 0
    assert json.loads(capsys.readouterr().out)["absence"]["speed_kept"] == kept


def test_a_spare_that_doubles_every_step_is_priced_and_named() -> None:
    words = f"{SEVENTEEN} --fault_tolerance.active_groups=16 --training.global_batch_size=-1".split()
    assert "a multiple of 16" in absence_of(batch_of(RunFile.load(LLAMA, words))).remedy
    scenario = replace(CONSTANT, spares=1, micro_batches=4 / 3)
    assert run_policy("ours", scenario, [], RECOVERY, 0).goodput == 0.5


def test_a_remedy_names_the_keys_that_must_change_with_it() -> None:
    assert "group_size = 17" in absence_of(batch_of(RunFile.load(LLAMA))).remedy


def test_titan_has_the_same_price_under_a_command() -> None:
    run = RunFile.load(LLAMA, ['--launch.command=["python", "-m", "torchft_plus.titan"]'])
    assert absence_of(batch_of(run)).speed_kept == pytest.approx(6 / 7)
