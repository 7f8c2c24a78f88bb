"""The last job of a chain ends with status 9 for a difference of an earlier one, but not for that job's interruption."""

import pytest

from lighthouse.common.events import event_line
from lighthouse.common.reservations import Code, Reservation, warning_fields
from lighthouse.history.summary import End
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.lasting_differences import left_by


def save(kind, step, **fields):
    return kind, {"step": step, "commit": step, "name": f"checkpoint-{step}", "last": False, **fields}


def warning(code, **certainty):
    return "warning", warning_fields("text", Reservation(code, "text", **certainty))


def run_job(folder, inherited, events, has_verdict):
    """Write the logs of a job, and return its summary."""

    def log(name, entries):
        with (folder / "events" / f"{name}.jsonl").open("ab") as file:
            file.writelines(event_line(name, kind, **fields) for kind, fields in entries)

    (folder / "events").mkdir(parents=True)
    log("launcher", [("run", {"groups": ["a"], "accepted": []}), *inherited])
    log("a.0", events)
    summary = read_history(folder).summary(End(True, ""))
    if has_verdict:
        found = summary.coded_reservations
        over = {
            "finished": False,
            "reservations": summary.reservations,
            "reservation_codes": [one.code.value for one in found],
            "known": [place for place, one in enumerate(found) if one.is_known],
        }
        log("launcher", [("over", over)])
    return summary


@pytest.mark.parametrize("has_verdict", [True, False])
@pytest.mark.parametrize(
    ("events", "codes"),
    [
        ([warning(Code.UPDATE_LEFT_TRACES)], ["update_left_traces"]),
        ([warning(Code.WORKER_GIVEN_UP)], ["worker_given_up"]),
        ([warning(Code.OWN_COUNTER, is_known=True)], ["own_counter"]),
        ([warning(Code.OWN_COUNTER)], []),
        ([warning(Code.ENDED_SHORT), warning(Code.SCRIPTS_KILLED)], []),
        ([save("saving", 4, best=True), save("saved", 8, periodic=True)], ["checkpoints_not_written"]),
        ([save("saving", 4, best=True), save("saved", 4, best=True), save("saving", 8, periodic=True)], []),
        ([save("saved", 4, periodic=True), save("saving", 8, best=True)], []),  # That step is trained again.
    ],
)
def test_what_reaches_the_end_of_a_chain(tmp_path, events, codes, has_verdict):
    run_job(tmp_path / "1", [], events, has_verdict)
    run_job(tmp_path / "2", left_by(tmp_path / "1"), [], has_verdict)
    summary = run_job(tmp_path / "3", left_by(tmp_path / "2"), [], has_verdict)
    assert (summary.unaccepted, summary.exit_code) == (codes, 9 if codes else 0)
