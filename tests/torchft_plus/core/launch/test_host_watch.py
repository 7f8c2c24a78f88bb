"""Which silent hosts the launcher asks its backend to replace."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lighthouse.history.progress import RunProgress
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.cluster.fleet import Arrival, Loss
from torchft_plus.core.launch.cluster.host_watch import HostWatch


@pytest.mark.parametrize("has_disconnected", [False, True])
@pytest.mark.parametrize("pod_has_ended", [False, True])
def test_a_lost_spare_is_replaced_once_if_it_stays_silent(tmp_path, has_disconnected, pod_has_ended):
    (path := tmp_path / "run.toml").write_text('[launch]\nreplicas = 2\ncommand = ["true"]\n')
    replaced = []
    fleet = SimpleNamespace(
        silences=lambda now_s: {"spare": now_s},
        has_disconnected=lambda _: has_disconnected,
        replace=replaced.append,
        is_withdrawn=lambda _: False,
        node_of=lambda _: "",
        observe=dict,
    )
    watch = HostWatch(RunFile.load(path), fleet, Mock(current={}, arrived=lambda *_: []), Mock(), Mock())
    watch.take(Arrival("spare"), 0)
    if pod_has_ended:
        watch.take(Loss("spare", "its pod was deleted"), 0)
    for now_s, count in ((6, 0), (45, 0), (61, 1), (500, 1)):
        watch.watch_silent(RunProgress(), lambda _: False, now_s)
        assert replaced == ([] if pod_has_ended else ["spare"] * count)
