"""What tells one job from another, and when a chain of jobs ends."""

import json
import random
from dataclasses import replace

import pytest

from lighthouse.common.formats import FormatError
from torchft_plus.core.process.command import Command
from torchft_plus.scripting.autosave import record as records
from torchft_plus.scripting.autosave.evidence import (
    Answer,
    Finding,
    Result,
    Seeding,
    Start,
    compare_results,
    compare_starts,
    compare_with_loaded,
)
from torchft_plus.scripting.autosave.identity import changes_between, identity_of
from torchft_plus.scripting.checkpoints.folder import RankFolder
from torchft_plus.tools.commands import chain

COMMAND = ["/a/train.py", "--hub_token", "secret", "--clip=3"]


def identity(argv=COMMAND, **program):
    return replace(identity_of(Command(argv), "/a", {"SEED": "secret"}, {}), program=program)


@pytest.mark.parametrize(
    ("new", "name", "refused_from"),
    [
        (identity(["/b/train.py", "--local_rank", "1", *COMMAND[1:], "--launch.folder=x"]), "", None),
        (identity([*COMMAND, "--output_dir", "out", "hydra.run.dir=x"], **{"train.py": "2"}), "", None),
        (identity([*COMMAND[:3], "--clip=4"]), "--clip", Answer.SAME),
        (identity([*COMMAND[:2], "other", COMMAND[3]]), "--hub_token", Answer.UNCLEAR),
        (identity(**{"sft.yaml": "2"}), "sft.yaml", Answer.SAME),
        (identity([*COMMAND, "--dropout"]), "--dropout", Answer.UNTESTED),
        (identity(COMMAND[:3]), "--clip", Answer.SAME),
        (identity([*COMMAND, "--log_lr", "-3"]), "--log_lr", Answer.SAME),
        (identity([*COMMAND, "--tokens=2000000000"]), "--tokens", Answer.SAME),
        (identity([*COMMAND, "--config", "b.yaml"]), "--config", Answer.SAME),
    ],
)
def test_a_change_counts_where_the_evidence_does_not_answer(new, name, refused_from):
    changes = changes_between(identity(**{"sft.yaml": "1", "train.py": "1"}), new)
    for answer in (Answer.SAME, Answer.UNCLEAR, Answer.UNTESTED):
        is_refused = refused_from is not None and answer >= refused_from
        expected = (Answer.DIFFERENT, f"it differs in {name}") if is_refused else (answer, "")
        assert changes.settle(Finding(answer)) == expected


def test_another_pretrained_model_is_told_from_weights_without_a_seed():
    generator = random.Random(0)

    def drawn(base=(0.0,) * 256, spread=1.0):
        return [generator.gauss(value, spread) for value in base]

    def answer(weights, seeding=Seeding.NONE):
        return compare_starts(Start("a", 0, seeding, base), Start("a", 0, seeding, weights)).answer

    base = [drawn() for _ in range(4)]
    assert answer([drawn(values, 1e-7) for values in base]) is Answer.SAME
    assert answer([drawn(values, 0.01) for values in base]) is Answer.DIFFERENT
    assert answer([drawn() for _ in base]) is Answer.UNCLEAR
    assert answer([drawn() for _ in base], Seeding.USED) is Answer.DIFFERENT
    assert answer([*base[:3], drawn()], Seeding.USED) is Answer.UNCLEAR

    def explained(weights, trained, frozen=()):
        starts = (Start("a", 0, Seeding.USED, values) for values in (base, weights))
        finding = compare_with_loaded(*starts, trained[::-1], frozen)
        return finding and finding.answer

    early = [drawn(values, 0.03) for values in base]
    middle = [drawn(values, 0.1) for values in early]
    late = [drawn(values, 0.1) for values in middle]
    other = [drawn(values, 0.03) for values in base]
    assert explained(middle, late) is Answer.SAME
    assert explained(early, late) is Answer.UNCLEAR
    assert explained(other, late) is None
    assert explained(other, [], frozen=other) is None


@pytest.mark.parametrize(
    ("factor", "place", "answer"),
    [
        (1.01, {}, Answer.DIFFERENT),
        (1.01, {"processor": "other"}, Answer.UNCLEAR),
        (1.2, {"processor": "other"}, Answer.DIFFERENT),
        (1.2, {"kernels": "other"}, Answer.UNCLEAR),
    ],
)
def test_other_hardware_explains_only_what_it_can_change(factor, place, answer):
    old = Result(1.0, [1.0, 2.0], processor="one")
    assert (
        compare_results(old, [replace(old, loss=factor, sketch=[factor, 2 * factor], **place)]).answer
        is answer
    )


@pytest.mark.parametrize("scheme", ["", "memory://"])
def test_the_record_is_read_back_and_holds_no_argument(tmp_path, scheme):
    folder = RankFolder(f"{scheme}{tmp_path}", 0)
    assert records.read_record(folder) is None
    record = records.Record(identity(), {"data": 4}, [(4, 7, "/out/checkpoint-4")])
    records.write_record(folder, record)
    assert records.read_record(folder) == record
    assert "secret" not in str(records.read_json(folder, "job.json"))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("{", OSError),
        ('{"format": 1}', OSError),
        ('{"format": 2}', FormatError),
        pytest.param("[" * 200_000, OSError, id="deep"),
    ],
)
def test_a_bad_record_is_never_taken_for_none(tmp_path, text, error):
    (tmp_path / "job.json").write_text(text)
    with pytest.raises(error, match=r"job\.json"):
        records.read_record(RankFolder(tmp_path, 0))


@pytest.mark.parametrize(
    ("first_step", "earlier", "reason"),
    [
        (0, "", ""),
        (40, "0", ""),
        (None, "", "committed no step"),
        (0, "0", "began at step 0"),
        (20, "40", "at step 40"),
    ],
)
def test_a_chain_ends_once_a_job_has_gained_nothing(tmp_path, capsys, first_step, earlier, reason):
    (tmp_path / "summary.json").write_text(json.dumps({"first_step": first_step}))
    assert chain.main(str(tmp_path), earlier) == (chain.NO_PROGRESS if reason else 0)
    printed = capsys.readouterr()
    assert reason in printed.err and printed.out == ("" if reason else f"{first_step}\n")
