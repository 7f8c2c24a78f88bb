"""Whatever fails, a job leaves what the stock job leaves."""

import pytest
from fake_cuda.build import Unavailable
from seeding import FIRST_SEED

from differential import disturbances, seeds
from differential.known import known_for, surprises
from differential.moving import compare_resumed
from differential.play import Player, describe
from differential.traits import draw, parse

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]

WITH_LOADERS = ("plain", "trainer", "accelerate", "lightning")


def queue_of(case, index):
    """The cases of a queue share a worker, and with it their imports. Half of all cases are frameworks on CPUs."""
    if case.needs_frameworks():
        return f"frameworks-{index % 2}" if case.device == "cpu" else "frameworks-cuda"
    if case.device == "cuda":
        return "cuda"
    return "titan" if case.front_end == "titan" else "plain"


def chosen_seeds():
    in_ci = [*seeds.essential(FIRST_SEED), *seeds.expected_failures()]
    for index, seed in enumerate([*in_ci, *seeds.other_pairs(FIRST_SEED)]):
        case = draw(seed)
        # In one queue, the waits would add up while the other workers are idle.
        marks = [] if seeds.waits_for_minutes(case) else [pytest.mark.xdist_group(queue_of(case, index))]
        if seed not in in_ci or seeds.waits_for_minutes(case):
            marks.append(pytest.mark.long)
        yield pytest.param(seed, id=f"{seed}-{case.front_end}-{case.condition}-{case.fault}", marks=marks)


@pytest.fixture(scope="session")
def player(shared):
    return Player(shared)


@pytest.mark.feature('`batch = "wait"`', *WITH_LOADERS)
@pytest.mark.parametrize("seed", list(chosen_seeds()))
def test_a_job_leaves_what_the_stock_job_leaves(seed, player, tmp_path):
    case = draw(seed)
    try:
        failed = player.compare(case, tmp_path)
    except Unavailable as error:
        pytest.skip(str(error))
    if found := surprises(case, failed):
        print(describe(tmp_path))
        lines = [f"{name}: {text}" for name, text in found.items()]
        lines.append(" ".join(["To shrink this case: scripts/differential --shrink", *case.words()]))
        pytest.fail("\n".join(lines), pytrace=False)
    for defect in known_for(case):
        pytest.xfail(defect.name)


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        "front_end=lightning data=stream reader=litdata accumulate=2 fault=stop_in_hang asks_to_resume=False",
        "front_end=plain data=stream reader=litdata fault=kill",
        "front_end=fabric ranks=2 accumulate=2 reader=torchdata batch=unset fault=stop_in_hang asks_to_resume=False",
        "front_end=plain ranks=2 batch=wait fault=kill asks_to_resume=False",
        "front_end=fabric batch=unset fault=kill",
        "front_end=lightning batch=wait fault=kill asks_to_resume=False",
        "front_end=patched_trainer fault=stop_in_hang asks_to_resume=False",
    ],
)
def test_a_curriculum_reaches_the_same_batches_as_in_the_stock_job(words, player, tmp_path):
    assert not player.compare(parse([*words.split(), "curriculum=True"]), tmp_path), describe(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        "front_end=titan windows=diloco groups=3 ranks=2 parallel=fsdp2",
        "front_end=titan windows=streaming ranks=2",
        "front_end=titan windows=local_sgd",
        "front_end=plain windows=diloco groups=3 ranks=2",
        "front_end=plain windows=streaming",
        "front_end=plain windows=local_sgd",
    ],
)
def test_diloco_that_is_stopped_twice_follows_the_rules_of_the_manual(words, player, tmp_path):
    assert not player.compare(parse(words.split()), tmp_path), describe(tmp_path)


@pytest.mark.long
def test_a_paused_group_survives_when_its_peer_frees_the_buffers_that_its_kernel_reads(player, tmp_path):
    words = (
        "front_end=trainer device=cuda ranks=2 condition=gil_pause paused=each_group moment=save pause_s=8"
    )
    try:
        assert not player.compare(parse(words.split()), tmp_path), describe(tmp_path)
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.mark.long
@pytest.mark.parametrize("words", ["ranks=1", "ranks=2 parallel=fsdp2"])
def test_titan_with_its_own_attention_survives_a_kill_in_float32(words, player, tmp_path):
    case = parse(["front_end=titan", "device=cuda", "rounds_attention=True", "fault=kill", *words.split()])
    try:
        assert not player.compare(case, tmp_path), describe(tmp_path)
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.mark.long
@pytest.mark.parametrize("words", ["ranks=1", "ranks=2 parallel=fsdp2"])
def test_a_titan_group_that_joins_after_the_last_step_takes_no_further_one(
    words, player, tmp_path, monkeypatch
):
    monkeypatch.setattr(disturbances, "kill", disturbances.kill_near_the_end)
    case = parse(["front_end=titan", "fault=kill", *words.split()])
    assert not player.compare(case, tmp_path), describe(tmp_path)


@pytest.mark.parametrize(
    "words",
    [
        pytest.param("front_end=titan fault=kill", marks=pytest.mark.xdist_group("titan")),
        *(
            pytest.param(words, marks=pytest.mark.long)
            for words in (
                "front_end=titan ranks=2 parallel=fsdp2 accumulate=2 batch=unset",
                "front_end=titan accumulate=2 fault=kill",
                "front_end=patched_trainer accumulate=2 fault=kill",
                "front_end=trainer ranks=2 parallel=fsdp2",
                "front_end=trainer data=stream batch=wait",
                "front_end=patched_lightning accumulate=2 fault=kill",
                "front_end=lightning ranks=2 parallel=fsdp2",
            )
        ),
    ],
)
def test_a_job_resumes_from_a_stock_checkpoint_as_the_stock_job_does(words, player, tmp_path):
    assert not compare_resumed(player, parse(words.split()), tmp_path), describe(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        "front_end=patched_lightning other_files=True fault=total_loss asks_to_resume=False best_model=True",
        "front_end=lightning other_job=before fault=kill asks_to_resume=False",
        "front_end=patched_lightning other_job=beside fault=time_limit asks_to_resume=False",
        "front_end=patched_trainer other_files=True fault=stop asks_to_resume=False",
        "front_end=plain other_files=True fault=sigterm",
        "front_end=titan clears_output=True fault=kill ranks=2 parallel=fsdp2",
        "front_end=patched_trainer clears_output=True fault=kill",
        "front_end=patched_lightning clears_output=True fault=kill",
    ],
)
def test_no_run_destroys_the_files_of_another_or_its_own(words, player, tmp_path):
    assert not player.compare(parse(words.split()), tmp_path), describe(tmp_path)
