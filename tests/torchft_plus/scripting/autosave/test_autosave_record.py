"""What tells one job from another, and when a chain of jobs ends."""

import json
import os
import random
from dataclasses import replace

import pytest
import yaml

from lighthouse.common.formats import FormatError
from torchft_plus.core.process import documents
from torchft_plus.core.process.command import Command, digest
from torchft_plus.core.process.named_files import named_files, settings_in_files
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


def with_file(path, text):
    path.write_text(text)
    command = Command(["train.py", "--config", str(path)])
    found = identity_of(command, "/a", {}, named_files(command))
    return replace(found, program=dict(settings_in_files(command)))


def lines(line, count):
    return "".join(line.format(n=n, next=n + 1) + "\n" for n in range(count))


OVER_THE_LIMITS = {
    "aliases.yaml": "a0: &a0 [x]\n" + lines("a{next}: &a{next} [*a{n}, *a{n}, *a{n}]", 25),
    "merges.yaml": "a0: &a0 {a: 1}\n" + lines("a{next}: &a{next} {{<<: [*a{n}, *a{n}, *a{n}]}}", 25),
    "recursive.yaml": "a: &a {b: *a}",
    "merges itself.yaml": "&a {<<: *a}",
    "deep.yaml": "a: " + "[" * 3_000 + "]" * 3_000,
    "deep by aliases.yaml": "a0: &a0 [x]\n" + lines("a{next}: &a{next} [*a{n}]", 40),
    "long alias.yaml": f"a: &a {'x' * 9_000}\nb: [{'*a,' * 900}]",
    "long key.yaml": f"? {'k' * 9_000}\n:\n" + lines("  a{n}: 1", 200),
    "base 60.yaml": "a: 1" + ":1" * 9_000,
    "long list.yaml": f"a: [{'1,' * 200_000}]",
    "long text.yaml": "#" * 600_000,
    "deep key.toml": "a." * 2_000 + "a = 1",
    "deep list.toml": "a = " + "[" * 3_000 + "]" * 3_000,
    "many tables.toml": lines("[a{n}" + ".a" * 30 + "]", 1_000),
    "long key.toml": f"[{'k' * 9_000}]\n" + lines("a{n} = 1", 200),
    "long number.toml": "a = 0x" + "f" * 9_000,
    "long text.toml": "#" * 600_000,
}


@pytest.mark.parametrize("name", OVER_THE_LIMITS)
def test_a_file_over_the_limits_is_known_by_its_text_after_bounded_work(tmp_path, monkeypatch, name):
    counts = dict.fromkeys(("compose_node", "construct_object", "loads"), 0)

    def count(owner, function):
        stock = getattr(owner, function)

        def counted(*arguments, **options):
            counts[function] += 1
            return stock(*arguments, **options)

        monkeypatch.setattr(owner, function, counted)

    count(yaml.SafeLoader, "compose_node")
    count(yaml.SafeLoader, "construct_object")
    count(documents.tomllib, "loads")
    text = OVER_THE_LIMITS[name]
    old = with_file(tmp_path / name, text)
    assert counts["compose_node"] <= 25_000
    assert counts["construct_object"] <= (500 if name.startswith("long key") else 0)
    assert counts["loads"] == 0 or len(text) <= 512 << 10
    assert [list(keys) for keys in old.files.values()] == [["the whole text"]]
    assert len(old.program) == 1
    assert not any(changes_between(old, old))
    edited = with_file(tmp_path / name, text + "\n# edited")
    assert changes_between(old, edited).numbers == [f"the whole text in {name} of --config"]


def test_an_ordinary_file_keeps_its_identity(tmp_path):
    """The digests are those that 0.6.0 has stored."""
    text = "base: &b {lr: 1.0e-3, sizes: [1, 2]}\nrun: {<<: *b, empty: {}, 3: on}\nlaunch: {replicas: 2}"
    rate = "number " + digest("0.001")
    assert with_file(tmp_path / "a.yaml", text).files["a.yaml of --config"] == {
        "base.lr": rate,
        "base.sizes": digest("[1, 2]"),
        "run.lr": rate,
        "run.sizes": digest("[1, 2]"),
        "run.empty": digest("{}"),
        "run.3": digest("True"),
    }
    toml = with_file(tmp_path / "a.toml", "launch.replicas = 2\n[run]\nlr = 1e-3\nempty = {}")
    assert toml.files == {"a.toml of --config": {"run.lr": rate, "run.empty": digest("{}")}}
    assert toml.program == {"the keys of a.toml": digest("['run.lr']"), "run.lr in a.toml": digest("0.001")}
    classes = with_file(tmp_path / "classes.yaml", "names:\n" + lines("  {n}: class {n}", 1_000))
    assert len(classes.files["classes.yaml of --config"]) == 1_000


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("a: !!bool maybe", "the text"),
        ("a: 1" + ":1" * 200 + ".0", "the text"),
        ('a: "\\ud83d\\ude00"', "a"),
        # A pattern that backtracks would never finish with these.
        (f"a: '20240101{'1' * 200}e5'", "a"),
        (f"? {'ckpt' * 120_000}\n: 1", "ckpt" * 120_000),
    ],
    ids=["wrong tag", "overflow", "escaped emoji", "almost a date", "almost an interval"],
)
def test_an_odd_value_has_an_identity(tmp_path, text, key):
    new = with_file(tmp_path / "a.yaml", text)
    assert list(new.files["a.yaml of --config"]) == [key]
    assert changes_between(with_file(tmp_path / "a.yaml", "{}"), new).names


def test_a_pipe_or_device_in_the_command_is_left_for_the_script(tmp_path):
    os.mkfifo(tmp_path / "pipe.yaml")
    (tmp_path / "zero.toml").symlink_to("/dev/zero")
    command = Command(["train.py", str(tmp_path / "pipe.yaml"), str(tmp_path / "zero.toml")])
    assert not named_files(command) and not list(settings_in_files(command))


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
