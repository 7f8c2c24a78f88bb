"""What tells one job from another, and when a chain of jobs ends."""

import json

import pytest

from lighthouse.common.formats import FormatError
from torchft_plus.commands import chain
from torchft_plus.manager.job import autosave_record as records
from torchft_plus.manager.job.folder import RankFolder

COMMAND = ["/a/train.py", "--hub_token", "secret", "--epochs=3"]


def identity(argv=COMMAND, **program):
    return records.Identity(records.digests_of(records.command_of(argv)), program, {})


@pytest.mark.parametrize(
    ("argv", "change"),
    [
        (["/b/train.py", "--local_rank", "1", *COMMAND[1:], "--launch.folder=x"], ""),
        ([*COMMAND[:2], "other", COMMAND[3]], "the command, at or after --hub_token"),
        ([*COMMAND[:3], "--epochs=4"], "the command, at or after --epochs"),
        ([*COMMAND, "--bf16"], "the command, at or after --bf16"),
        (COMMAND[:3], "the command, which had more arguments"),
    ],
)
def test_a_changed_command_is_named_without_its_values(argv, change):
    assert records.changed_settings(identity(), identity(argv), records.command_of(argv)) == change


def test_a_settings_file_makes_another_job_but_source_code_does_not():
    old = identity(**{"sft.yaml": "1", "train.py": "1", "package torch": "2.13"})
    new = identity(**{"sft.yaml": "2", "train.py": "2", "package torch": "2.16"})
    assert records.changed_settings(old, new, COMMAND) == "sft.yaml"
    assert records.changed_code(old, new) == "package torch, train.py"


@pytest.mark.parametrize("scheme", ["", "memory://"])
def test_the_record_is_read_back_and_holds_no_argument(tmp_path, scheme):
    folder = RankFolder(f"{scheme}{tmp_path}", 0)
    assert records.read_record(folder) is None
    record = records.Record(identity(), {"data": 4}, [(4, 7, "/out/checkpoint-4")])
    records.write_record(folder, record)
    assert records.read_record(folder) == record
    assert "secret" not in records.read_text(folder, records.RECORD)


@pytest.mark.parametrize(
    ("text", "error"), [("{", OSError), ('{"format": 1}', OSError), ('{"format": 2}', FormatError)]
)
def test_a_bad_record_is_never_taken_for_none(tmp_path, text, error):
    (tmp_path / records.RECORD).write_text(text)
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
