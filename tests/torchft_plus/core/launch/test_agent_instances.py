"""How the launcher ties an agent to the instance of its host, such as a pod."""

from unittest.mock import Mock

import pytest

from lighthouse.history.progress import RunProgress
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch import launch_record
from torchft_plus.core.launch.backends.base import Backend
from torchft_plus.core.launch.cluster import remote_fleet
from torchft_plus.core.launch.cluster.fleet import Arrival
from torchft_plus.core.launch.cluster.host_watch import HostWatch
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus, Offer
from torchft_plus.pb import host_pb2 as pb

HOST = "host-0-0"


class Pods(Backend):
    def __init__(self):
        super().__init__([HOST], Offer(can_replace=True))
        self.status = HostStatus(HostPhase.STARTING)
        self.deleted = set()
        self.calls = []

    def observe(self):
        return {HOST: self.status}

    def is_ending(self, instance):
        return instance in self.deleted

    def replace(self, host, instance):
        self.calls.append(("replace", instance))

    def prepare_to_dismiss(self):
        self.calls.append(("prepare", ""))


class Launcher:
    def __init__(self, folder, earlier_hosts=()):
        (path := folder / "run.toml").write_text(
            '[launch]\nreplicas = 1\ncommand = ["true"]\nbackend = "agents"\naddress = "127.0.0.1"\n'
        )
        self.run = RunFile.load(path)
        self.pods = Pods()
        self.fleet = remote_fleet.RemoteFleet(
            self.run, folder, {}, Mock(), self.pods, Mock(read=list), earlier_hosts
        )
        self.fleet.open(0)

    def poll(self, *received):
        self.fleet._server.take.return_value = received
        return self.fleet.poll(0, "127.0.0.1:1", True, lambda *_: True).hosts

    def connect(self, instance, *incarnations, run_file=""):
        stream = Mock(send=lambda order: order.leave and self.pods.calls.append(("leave", order.leave)))
        hello = pb.HostReport(
            hello=pb.HostHello(host=HOST, session="1", instance=instance, run_file=run_file)
        )
        states = [pb.IncarnationState(incarnation=name) for name in incarnations]
        return self.poll((stream, hello), (stream, pb.HostReport(all_incarnations=True, incarnations=states)))


@pytest.fixture
def launcher(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_fleet, "AgentServer", lambda *_: Mock(port=1))
    return Launcher(tmp_path)


def test_the_launcher_answers_an_agent_with_its_settings(launcher):
    stream = Mock()
    launcher.poll((stream, pb.HostReport(hello=pb.HostHello(host=HOST, session="1"))))
    (order,) = stream.send.call_args.args
    assert dict(order.state.settings) == {
        "TORCHFT_PLUS_JOB_ID": "default",
        "TORCHFT_PLUS_STOP_GRACE_MS": "15000",
    }


def running(instance):
    return HostStatus(HostPhase.RUNNING, node=f"node-{instance}", instance=instance)


@pytest.mark.parametrize(("own", "reports"), [("new", ["old", "new"]), ("old", ["new"])])
def test_an_agent_belongs_to_the_instance_that_it_names(launcher, own, reports):
    launcher.pods.status = running(reports[0])
    launcher.connect(own)
    launcher.pods.status = running(reports[-1])
    launcher.poll()
    launcher.fleet.replace(HOST)
    assert launcher.pods.calls == [("replace", own)]
    assert launcher.fleet.is_withdrawn(HOST) == (own == "old")
    assert (launcher.fleet.node_of(HOST) == "node-new") == (own == "new")


def test_an_agent_that_names_none_belongs_to_the_first_instance_that_runs(launcher):
    launcher.connect("")
    for instance in ("first", "second"):
        launcher.pods.status = running(instance)
        launcher.poll()
    launcher.fleet.replace(HOST)
    assert launcher.pods.calls == [("replace", "first")]


@pytest.mark.parametrize("earlier_hosts", [[], [HOST]])
def test_the_instance_whose_node_died_with_the_last_launcher_is_replaced(launcher, tmp_path, earlier_hosts):
    successor = Launcher(tmp_path, earlier_hosts)
    for instance in ("on the dead node", "later"):
        successor.pods.status = running(instance)
        successor.poll()
    successor.fleet.replace(HOST)
    assert successor.pods.calls == [("replace", "on the dead node")] * len(earlier_hosts)


@pytest.mark.parametrize("incarnations", [(), ("saving",)])
def test_the_agent_of_a_deleted_pod_is_accepted_only_with_ranks(launcher, tmp_path, incarnations):
    launcher = Launcher(tmp_path, [HOST])  # Only one that adopts can meet a new agent with ranks.
    launcher.pods.deleted.add("old")
    changes = launcher.connect("old", *incarnations)
    assert [type(change) for change in changes] == ([Arrival] if incarnations else [])
    assert launcher.pods.calls == ([] if incarnations else [("leave", "its pod is being deleted")])


def test_ranks_that_the_launcher_does_not_adopt_are_sent_to_save(launcher):
    assert launcher.connect("", "of an earlier launch") == []
    assert launcher.pods.calls == [("leave", "the launcher cannot adopt them")]
    assert [type(change) for change in launcher.connect("")] == [Arrival]


@pytest.mark.parametrize("keep_ranks", [False, True])
def test_the_backend_learns_of_the_end_before_the_agents(launcher, keep_ranks):
    launcher.connect("new")
    launcher.fleet.close(0, keep_ranks)
    assert launcher.pods.calls == ([] if keep_ranks else [("prepare", ""), ("leave", "the run is over")])


def test_a_host_that_cannot_start_is_lost_for_the_schedulers_reason_and_keeps_its_instance(launcher):
    launcher.pods.status = HostStatus(HostPhase.STARTING, "ErrImagePull: not found", "a", "new")
    launcher.poll()
    log = Mock()
    watch = HostWatch(launcher.run, launcher.fleet, Mock(current={}), log, Mock())
    for now_s in (301, 10_000):
        watch.watch_silent(RunProgress(), lambda _: False, now_s)
    assert log.emit.call_args.kwargs["reason"].endswith("host_start_s = 300 (ErrImagePull: not found)")
    assert launcher.pods.calls == []


@pytest.mark.policy("other_program")
@pytest.mark.parametrize(
    ("edit", "stays_out"),
    [("# Why.\nspare_hosts = 1", False), ('env.LR = "2"', True), ("[optimizer]\nlr = 2", True)],
)
def test_an_agent_with_an_edited_run_file_stays_out(launcher, edit, stays_out):
    edited = RunFile.read(launcher.run.path, [], text=launcher.run.text + edit)
    arrivals = launcher.connect("", run_file=launch_record.program_digest(edited))
    assert launcher.pods.calls == [("leave", remote_fleet.OTHER_RUN_FILE)] * stays_out
    assert bool(arrivals) != stays_out
