"""Launches of a case with other keys and disturbances than its traits give."""

import json

from support.event_logs import events_in

from differential import play
from differential.judge import Result


def run_launches(player, case, folder, *launches, variables=None):
    """Return the ``Result`` of launches that share an output. Each is keys of the run file, and a ``disturb(launch, case)``."""
    records = []
    for number, (keys, disturb) in enumerate(launches):
        home = folder / f"launch-{number}"
        with player._launch(
            case, home, _launcher_with(keys), play._our_imports(case), variables=variables
        ) as launch:
            try:
                disturb(launch, case)
            except Exception:
                print(play.describe(folder))
                raise
            launch.finish()
        records.append(play._record(launch))
    return Result(folder / "output", records)


def _launcher_with(keys):
    def make_command(case, folder, script):
        command = play._launcher(case, folder, script)
        file = folder / "run.toml"
        lines = [line for line in file.read_text().splitlines() if line.partition(" = ")[0] not in keys]
        file.write_text("\n".join([*lines, *(f"{key} = {json.dumps(one)}" for key, one in keys.items())]))
        return command

    return make_command


def count_starts(result):
    """Return how often a group has started."""
    return sum((one.step, one.rank) == (0, 0) for launch in result.launches for one in launch.reports)


def events(folder, kind):
    """Return the events of all launches in ``folder``."""
    files = sorted(folder.glob("launch-*/run/events/*.jsonl"))
    return [one for file in files for one in events_in(file) if one["kind"] == kind]
