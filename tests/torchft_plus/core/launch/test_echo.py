"""The console shows the output of one group that trains."""

import queue
import time

from lighthouse.history.event import Event
from torchft_plus.core.launch.display.echo import Echo, lines_to_show


def test_progress_bars_and_control_characters_are_left_out():
    output = b"\r 10%|#   | 1/10 [00:01<00:09, 1.0it/s]\r      \r{'loss': 1.5}\n\x1b[31mred\x1b[0m\x07\r\n\r 20%|##  |\n\xff\n"
    assert lines_to_show(output) == ["{'loss': 1.5}", "red", "\ufffd"]


def test_a_survivor_is_followed_after_the_first_group_has_failed(tmp_path):
    def launcher(kind, **fields):
        echo.feed(Event("launcher", 0, 0.0, kind, fields=fields))

    logs = {name: tmp_path / "hosts" / f"host of {name}" / "logs" / f"{name}.0.log" for name in "ab"}
    for name, log in logs.items():
        log.parent.mkdir(parents=True)
        log.write_text(f"{name} starts\nunfinished")
    shown = queue.Queue()
    echo = Echo(tmp_path, False, shown.put)
    launcher("run", groups=["a", "b"])
    for name in "ba":
        launcher("spawn", replica_id=name, life=1, hosts=[f"host of {name}"])
    assert shown.get(timeout=60) == "a| a starts"
    launcher("exit", replica_id="a", first=True)
    echo.feed(Event("b", 0, 1.0, "commit"))
    while shown.empty():  # Whatever precedes its first look at this log is skipped.
        with logs["b"].open("a") as log:
            log.write("\nb trains\n")
        time.sleep(0.1)
    echo.close()
    assert set(shown.queue) == {"b| b trains"}
