"""``report`` on run folders that the releases wrote. The oracle is the summary.json that each release computed itself."""

import json
import shutil
from pathlib import Path

import pytest
from support.releases import RELEASES, STORED_RELEASES, stored_since

from lighthouse.common.event_schema import FORMAT
from lighthouse.history.report import report_of
from torchft_plus.cli import main
from torchft_plus.core.launch.events.event_folder import read_history

FIXTURES = Path(__file__).parent / "fixtures"
RUNS = ("plain_kill", "plain_total_loss", "diloco_kill", "diloco_crash")


def copy(release, run, tmp_path):
    return Path(shutil.copytree(FIXTURES / release / "runs" / run, tmp_path / run))


def time_lines(failures):
    renamed = {"level": "in sync"}
    return sorted(
        (
            one["what"],
            one["step"],
            one["healed"],
            sorted(renamed.get(m["name"], m["name"]) for m in one["moments"]),
        )
        for one in failures
    )


@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("release", STORED_RELEASES)
def test_the_report_agrees_with_the_release(release, run):
    folder = FIXTURES / release / "runs" / run
    then, history = json.loads((folder / "summary.json").read_text()), read_history(folder)
    now, report = history.summary().as_json(), report_of(history)
    for key in ("exit_code", "finished", "reason", "steps", "steps_wanted", "steps_per_commit", "lost_steps"):
        assert now[key] == then[key], key
    assert then["digests"].items() <= now["digests"].items()
    assert time_lines(now["failures"]) == time_lines(then["failures"]) != []
    assert (report["state"], report["exit_code"]) == (
        "finished" if then["finished"] else "ended",
        then["exit_code"],
    )
    assert report["communicator_failures"] == [], "a kill is a failure of its group"
    assert report["total_loss_count"] == len(then["total_losses"])
    # Both groups were killed after step 4, and began again at step 0.
    assert report["rolled_back_step_count"] == (4 if run == "plain_total_loss" else 0)


@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("release", sorted({*STORED_RELEASES} - {*RELEASES}))
def test_the_report_has_every_key_that_the_release_printed(release, run, capsys):
    folder = FIXTURES / release / "runs" / run
    then = json.loads((folder / "report.json").read_text())
    main(["report", str(folder), "--json"])
    now = json.loads(capsys.readouterr().out)
    assert then.keys() <= now.keys()
    for key in ("state", "exit_code", "steps", "failure_count", "total_loss_count"):
        assert now[key] == then[key], key


@pytest.mark.parametrize("run", [*RUNS, "plain_no_quorum"])
@pytest.mark.parametrize("release", stored_since("0.7.0"))
def test_the_standstills_and_the_suspects_are_those_of_the_release(release, run):
    folder = FIXTURES / release / "runs" / run
    history = read_history(folder)
    then = json.loads((folder / "summary.json").read_text())
    now = json.loads(json.dumps(history.summary().as_json()))
    for key in ("exit_code", "reason", "lost_folder"):
        assert now[key] == then[key], key
    assert [(one["step"], one["cause"]) for one in now["standstills"]] == [
        (one["step"], one["cause"]) for one in then["standstills"]
    ]
    suspects = json.loads((folder / "report.json").read_text())["suspects"]
    assert json.loads(json.dumps(report_of(history)["suspects"])) == suspects
    if run == "plain_no_quorum":
        assert (then["exit_code"], bool(suspects)) == (75, True)


@pytest.mark.parametrize("release", STORED_RELEASES)
def test_logs_without_a_launcher_have_an_end(release, tmp_path):
    events = copy(release, "plain_kill", tmp_path) / "events"
    (events / "launcher.jsonl").unlink()
    report = report_of(read_history(events))
    assert (report["state"], report["exit_code"], report["steps"], report["failure_count"]) == (
        "finished",
        0,
        14,
        1,
    )


@pytest.mark.parametrize("release", STORED_RELEASES)
def test_runs_of_any_release_can_be_compared(release, capsys):
    run, baseline = FIXTURES / "5e2441e/runs/plain_kill", FIXTURES / release / "runs/diloco_kill"
    assert main(["report", str(run), "--baseline", str(baseline), "--json"]) == 0
    points = json.loads(capsys.readouterr().out)["baseline"]["points"]
    window = json.loads((baseline / "summary.json").read_text())["steps_per_commit"]
    events = map(json.loads, (baseline / "events/replica_0.0.jsonl").read_text().splitlines())
    logged = [(window * one["step"], one["contributors"]) for one in events if one["kind"] == "commit"]
    assert [(point["training_step"], point["members"]) for point in points] == logged
    assert read_history(baseline).summary().missing_contributions == sum(2 - groups for _, groups in logged)


def test_a_baseline_without_logs_is_refused(tmp_path, capsys):
    assert main(["report", str(FIXTURES / "0.4.0/runs/plain_kill"), "--baseline", str(tmp_path / "no")]) == 2
    assert f"--baseline: {tmp_path / 'no'} has no event logs" in capsys.readouterr().err


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text('{"exit_code": ')])
def test_an_old_folder_without_a_usable_summary_gets_no_verdict(damage, tmp_path):
    folder = copy("5e2441e", "diloco_crash", tmp_path)
    damage(folder / "summary.json")
    report = report_of(read_history(folder))
    assert (report["state"], report["exit_code"], report["failure_count"]) == ("running", None, 2)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("summary.json", '{"format": 99}'),
        ("events/replica_0.0.jsonl", json.dumps({"time": 1.0, "kind": "start", "log_format": FORMAT + 97})),
    ],
)
def test_a_newer_format_is_refused_by_name(name, text, tmp_path, capsys):
    folder = copy("bf1a26e", "plain_kill", tmp_path)
    (folder / name).write_text(text + "\n")
    assert main(["report", str(folder)]) == 2
    error = capsys.readouterr().err
    assert name in error and "version 99" in error
