"""``report`` on trainings of several launches, whose totals are counted by hand."""

from __future__ import annotations

import gc
import json
import re
import shutil
import time
from collections import Counter
from pathlib import Path

import jsonschema
import pytest
import yaml
from made_up_training import END_S, QUEUE_S, RANKS, START_S, STEP_S, MadeUpTraining, a_month, five_launches
from support.releases import STORED_RELEASES
from test_page import check_looks, visit

from lighthouse.history.causes import cause_of
from lighthouse.history.event import Event
from lighthouse.history.ledger import Ledger
from lighthouse.history.timeline import Failure
from torchft_plus.cli import main
from torchft_plus.core.config.backends import BACKENDS
from torchft_plus.core.launch.events import event_folder

ROOT = Path(__file__).parents[2]
SCHEMA = jsonschema.Draft202012Validator(json.loads((ROOT / "docs/report.schema.json").read_text()))


def near(value):
    return pytest.approx(value, abs=0.02)


def hours(seconds, groups=4):
    return pytest.approx(seconds * groups * RANKS / 3_600, abs=1e-4)


@pytest.fixture
def text_of(capsys, tmp_path):
    def read(place):
        assert main(["report", str(place), "--out", str(tmp_path / "report.html")]) == 0
        return capsys.readouterr().out

    return read


@pytest.fixture
def totals_of(capsys):
    def read(place):
        assert main(["report", str(place), "--json"]) == 0
        report = json.loads(capsys.readouterr().out)
        SCHEMA.validate(report)
        totals = report["training"]
        assert sum(totals["account_s"].values()) == near(totals["time"] - totals["began"])
        assert sum(one["gpu_hours"] for one in totals["failures"]) <= totals["lost_gpu_hours"] + 1e-6
        return totals

    return read


def missing(totals):
    return [f"{one['launch']} {one['text']}" for one in totals["missing"]]


def test_every_second_and_step_of_five_launches_is_counted_once(tmp_path, totals_of):
    totals = totals_of(five_launches(tmp_path).run_file)
    assert [totals[f"steps{key}"] for key in ("", "_committed", "_lost", "_rolled_back")] == [120, 159, 9, 30]
    # The first step of a launch is a part of its start. Launches 1, 2, 4 and 5 have kept theirs.
    useful_s = (120 - 4) * STEP_S - 4 * STEP_S / 4
    assert totals["account_s"] == near(
        {
            "useful": useful_s,
            "the start": 5 * START_S,
            "after the last step": 5 * END_S,
            "between launches": 4 * QUEUE_S,
            "changes of the quorum": 20 + 40,
            "groups that are down": 4 * STEP_S / 4,
            "steps taken again": 5 * STEP_S,
            "steps that were lost": 4 * STEP_S,
            "steps that were rolled back": (30 - 1) * STEP_S,
        }
    )
    assert totals["goodput"] == pytest.approx(useful_s / (totals["time"] - totals["began"]), abs=1e-4)
    last_s = START_S + 19 * STEP_S + END_S
    assert totals["gpu_hours"] == hours(totals["time"] - totals["began"] - 4 * QUEUE_S - last_s / 2)
    assert [(one["state"], one["groups"], one["first_step"], one["steps"]) for one in totals["launches"]] == [
        ("stopped", 4, 0, 50),
        ("stopped", 4, 50, 80),
        ("ended", 4, 80, 94),
        ("stopped", 4, 60, 100),
        ("finished", 2, 100, 120),
    ]
    assert [(one["count"], one["gpu_hours"]) for one in totals["causes"]] == [
        (4, hours(40 + 5 * STEP_S)),
        (4, hours(4 * STEP_S + END_S)),
        (1, hours(20 + 4 * STEP_S / 4)),
    ]
    assert [(one["host"], one["count"]) for one in totals["hosts"]] == [
        ("n1", 3),
        ("n0", 2),
        ("n2", 2),
        ("n3", 2),
    ]
    assert (totals["failure_count"], totals["missing"]) == (9, [])


def test_the_text_has_messages_times_data_and_settings(tmp_path, text_of, monkeypatch, request):
    request.addfinalizer(time.tzset)
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1")
        time.tzset()
        lines = text_of(five_launches(tmp_path).checkpoints).splitlines()
    for line in (
        f"Launch 5 of 5, in {tmp_path / 'outputs/0005'}:",
        "Goodput without the time between launches: 64.8 %.",
        "It has reached step 120. Of 159 committed steps, 9 were lost and 30 rolled back.",
        "    last message: OSError: [Errno 116] Stale file handle",
        "    2027-01-15 09:05:20 CET, launch 1, after step 30: g1 on n1, 30.0 s, 0.2667 GPU hours",
        "  launch 4: optimizer.lr: 0.001 -> 0.0001",
    ):
        assert line in lines
    data = [line.partition(" CET, ")[2] for line in lines[lines.index("Data:") + 1 :][:2]]
    assert data == [
        "launch 3: the batch of virtual rank 2 at position 94 has failed twice",
        "launch 4: the data of step 95 was skipped",
    ]


def test_each_place_gives_the_training_and_a_run_folder_ends_it(tmp_path, totals_of):
    training = five_launches(tmp_path)
    whole = totals_of(training.run_file)
    assert totals_of(training.checkpoints) == whole == totals_of(training.launches[-1].folder)
    early = totals_of(training.launches[2].folder)
    assert (len(early["launches"]), early["steps_lost"], early["steps_rolled_back"]) == (3, 9, 0)
    assert main(["report", str(training.run_file)]) == 0
    assert (training.launches[-1].folder / "report.html").exists()


def test_overlapping_failures_share_the_lost_time(tmp_path, totals_of):
    training = MadeUpTraining(tmp_path)
    launch = training.launch().train(30).fail("g1", stall_s=20).train(34)
    launch.fail("g2", "g3", stall_s=60).train(36).restart().train(60).end(0)
    totals = totals_of(launch.folder)
    costs = [one["cost_s"] for one in totals["failures"]]
    assert costs == near([20 + 6 * STEP_S / 4, 30 + 2 * STEP_S / 4, 30 + 2 * STEP_S / 4])


def test_a_rollback_that_is_itself_given_up_discards_its_own_steps(tmp_path, totals_of):
    training = MadeUpTraining(tmp_path)
    training.launch().train(20).save().train(50).end()
    training.launch(20).train(30).end()
    training.launch(50, of=1).train(60).end(0)
    totals = totals_of(training.run_file)
    assert [one["steps_rolled_back"] for one in totals["launches"]] == [0, 10, 0]
    assert (totals["steps_committed"], totals["missing"]) == (70, [])


def test_the_time_that_launches_share_is_counted_once(tmp_path, totals_of):
    training = MadeUpTraining(tmp_path)
    first = training.launch().train(20).save()
    training.launch().train(60).end(0)
    first.train(40).end(2)
    totals = totals_of(training.run_file)
    assert "between launches" not in totals["account_s"]
    assert totals["time"] - totals["began"] == near(2 * START_S + 58 * STEP_S + QUEUE_S + END_S)


def test_a_broken_communicator_is_a_cause_with_a_cost(tmp_path, totals_of):
    launch = MadeUpTraining(tmp_path).launch().train(30)
    launch.log("g0", "fault", quorum_id=launch.quorum_id, reason="connection reset")
    launch.fail(stall_s=20).train(40).end(0)
    totals = totals_of(launch.folder)
    assert (totals["failure_count"], totals["communicator_failure_count"]) == (0, 1)
    assert [(one["message"], one["cost_s"]) for one in totals["causes"]] == [("connection reset", near(20))]


def test_a_deleted_launch_is_named_and_left_out_of_the_goodput(tmp_path, totals_of, text_of):
    training = five_launches(tmp_path)
    shutil.rmtree(training.launches[3].folder)
    totals = totals_of(training.checkpoints)
    unknown_s = START_S + 39 * STEP_S + END_S + QUEUE_S
    assert missing(totals) == ["4 has no run folder any more"]
    assert (totals["account_s"]["not in the logs"], totals["steps_rolled_back"]) == (near(unknown_s), 30)
    known_s = totals["time"] - totals["began"] - unknown_s
    assert totals["goodput"] == pytest.approx(totals["account_s"]["useful"] / known_s, abs=1e-4)
    shutil.rmtree(tmp_path / "outputs")
    assert "Each of launches 1, 2, 3, 4 and 1 more has no run folder any more." in text_of(
        training.checkpoints
    )
    assert totals_of(training.checkpoints)["goodput"] is None


def test_a_killed_launch_and_a_running_one_have_no_end(tmp_path, totals_of):
    training = MadeUpTraining(tmp_path)
    training.launch().train(20).save().train(27)
    training.launch().train(30).save().train(33)
    totals = totals_of(training.run_file)
    assert [(one["state"], one["steps_lost"]) for one in totals["launches"]] == [
        ("no end", 7),
        ("running", 0),
    ]
    assert missing(totals) == [
        "1 has no end: it was killed, or its log is torn",
        "2 has no end: it still runs, or was killed",
    ]


def test_torn_and_rotated_logs_say_which_steps_they_lack(tmp_path, totals_of):
    training = MadeUpTraining(tmp_path)
    first, second = training.launch().train(50).end(), training.launch().train(80).end(0)
    for log in first.folder.glob("events/g*"):
        text = log.read_text()
        log.write_text(text[: text.index('"step": 41')] + "\0\0\n")
    for log in second.folder.glob("events/g*"):
        log.write_text("".join(log.read_text().splitlines(keepends=True)[12:]))
    totals = totals_of(training.run_file)
    assert missing(totals) == [
        "1 has unreadable lines in g0.0.jsonl, g1.0.jsonl, g2.0.jsonl, g3.0.jsonl",
        "1 has no logs of steps 41 to 50",
        "2 has no logs of steps 51 to 60",
    ]
    assert totals["account_s"]["not in the logs"] == near(20 * STEP_S + END_S + QUEUE_S + START_S)
    assert (totals["steps"], totals["steps_lost"], totals["steps_rolled_back"]) == (80, 0, 0)


def test_an_unreadable_earlier_launch_does_not_prevent_the_report(tmp_path, totals_of):
    training = five_launches(tmp_path)
    training.launches[0].log("g0", "start", log_format=99)
    [text] = missing(totals_of(training.run_file))
    assert text.startswith("1 cannot be read") and "version 99" in text


@pytest.mark.parametrize("release", STORED_RELEASES)
def test_a_folder_of_any_release_is_a_training_of_one_launch(release, totals_of):
    folder = ROOT / "tests/compat/fixtures" / release / "runs/plain_total_loss"
    totals = totals_of(folder)
    then = json.loads((folder / "summary.json").read_text())
    assert (totals["steps"], totals["steps_lost"], totals["missing"]) == (then["steps"], 4, [])
    assert [one["gpu_hours"] > 0 for one in totals["failures"]] == [True] * len(then["failures"])


def test_syncs_are_counted_as_training_steps(totals_of):
    folder = ROOT / "tests/compat/fixtures/0.7.0/runs/diloco_kill"
    then = json.loads((folder / "summary.json").read_text())
    totals = totals_of(folder)
    window = then["steps_per_commit"]
    assert totals["steps"] == totals["steps_committed"] == then["steps"] * window > then["steps"]
    assert [one["step"] for one in totals["failures"]] == [one["step"] * window for one in then["failures"]]


def test_earlier_launches_without_a_record_are_mentioned(tmp_path, totals_of):
    launch = MadeUpTraining(tmp_path).launch(500).train(510).end(0)
    assert missing(totals_of(launch.folder)) == [
        "1 resumed from step 500, and no record of earlier launches was found"
    ]


def test_a_run_file_without_launches_is_refused_with_advice(tmp_path, capsys):
    assert main(["report", str(MadeUpTraining(tmp_path).run_file)]) == 2
    assert "no launch of it is recorded: name a run folder" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("ValueError: loss is nan at step 7", "ValueError: loss is -1.5e+09 at step 81", True),
        ("cannot reach gpu-a17.rack3:29500", "cannot reach gpu-b2.rack11:1234", True),
        ("no carrier on 0c:42:a1:ab:cd:ef", "no carrier on b8:ce:f6:12:fa:01", True),
        ("KeyError: 'text'", "KeyError: 'label'", False),
        ("S3Error: failed", "Boto3Error: failed", False),
    ],
)
def test_messages_that_differ_only_in_numbers_have_one_cause(one, other, is_same):
    first = Failure("left", "left.0 died (exit status 1)", 1, 0.0, False, message=one)
    second = Failure("right", "right.7 died (exit status 1)", 9, 5.0, False, message=other)
    assert (cause_of(first) == cause_of(second)) is is_same


@pytest.mark.slow
@pytest.mark.parametrize("launches", [21, pytest.param(201, marks=pytest.mark.long)])
def test_the_text_keeps_its_length_and_the_work_follows_the_logs(launches, tmp_path, text_of, monkeypatch):
    training = a_month(tmp_path, launches)
    counts = Counter()
    parse, close = event_folder.parse_event, Ledger.close

    def counted_parse(*arguments):
        counts["parsed"] += 1
        return parse(*arguments)

    def counted_close(ledger):
        counts["launches"] += 1
        if counts["launches"] in (3, launches):
            gc.collect()
            counts["events", counts["launches"]] = sum(type(one) is Event for one in gc.get_objects())
        return close(ledger)

    monkeypatch.setattr(event_folder, "parse_event", counted_parse)
    monkeypatch.setattr(Ledger, "close", counted_close)
    lines = text_of(training.run_file).splitlines()
    assert counts["parsed"] == sum(
        log.read_bytes().count(b"\n") for log in tmp_path.glob("outputs/*/events/*")
    )
    assert counts["launches"] == launches and counts["events", launches] <= counts["events", 3]
    assert len(lines) < 110
    change = f"training.steps: {launches - 1} -> {launches} (and {launches - 1} earlier changes)"
    assert f"  launch {launches}: {change}" in lines
    causes = [int(match[1]) for line in lines if (match := re.match(r"  (\d+) x .* GPU hours; hosts", line))]
    assert causes == [10 * launches // 3] * 3


def test_many_distinct_causes_and_hosts_are_added_up_in_one_line(tmp_path, text_of):
    launch = MadeUpTraining(tmp_path).launch(groups=13).train(3)
    for number, name in enumerate(launch.groups):
        launch.fail(name, message=f"{'X' * (number + 1)}Error").train(launch.step + 1).restart()
        launch.train(launch.step + 1)
    text = text_of(launch.end(0).folder)
    assert "  3 further causes: 3 failures, " in text and "  3 further hosts: 3 failures, " in text


@pytest.mark.parametrize(
    ("backend", "syntax"),
    [
        ("slurm", "--for-hosts=--exclude=n1,n2"),
        ("kubernetes", "kubectl cordon n1 n2"),
        ("ssh", "In launch.hosts, replace or remove the entries of: n1 n2"),
        ("monarch", '"--exclude=n1,n2"'),
        ("agents", "on other machines: n1 n2"),
    ],
)
def test_bad_hosts_are_named_in_the_schedulers_syntax(backend, syntax, tmp_path, text_of):
    training = MadeUpTraining(tmp_path, backend)
    for name in ("g2", "g1"):
        launch = training.launch()
        launch.train(launch.step + 3)
        launch.log(
            "launcher",
            "moved",
            replica_id=name,
            left=f"host-{name}",
            host="spare",
            reason="it fails",
            excluded=True,
        )
        launch.end()
    assert syntax in text_of(training.run_file)


def test_the_pod_patch_that_excludes_hosts_is_valid_yaml():
    patch = yaml.safe_load(BACKENDS["kubernetes"].exclusion[-1].format(array='["n1", "n2"]'))
    required = patch["host"]["spec"]["affinity"]["nodeAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]
    [term] = required["nodeSelectorTerms"]
    assert term["matchExpressions"] == [
        {"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["n1", "n2"]}
    ]


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("width", [1280, 360])
def test_the_page_shows_the_launches_and_each_failure(browser, tmp_path, text_of, width):
    text_of(five_launches(tmp_path).run_file)
    link = (tmp_path / "report.html").as_uri()
    page, wrong = visit(browser, link, viewport={"width": width, "height": 900}, timezone_id="Europe/Paris")
    assert page.get_by_label("Table of launches").locator("tbody tr").count() == 5
    assert page.locator("#training details tbody tr").count() == 9
    cells = page.locator("#training details tbody tr").last.locator("td").all_text_contents()
    assert cells[:7] == ["2027-01-15 09:05:20 GMT+1", "1", "30", "g1", "n1", "30.0 s", "0.2667"]
    assert "optimizer.lr: 0.001 -> 0.0001" in page.locator("#training").inner_text()
    check_looks(page)
    assert wrong == []
