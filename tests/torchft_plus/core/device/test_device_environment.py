"""Which GPUs a rank sees, how its libraries are configured, and where it serves its state."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.nccl.variables import (
    max_ctas,
    prepare_environment,
    queue_shortage,
    stream_priority,
    wanted_features,
)
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.device.environment import RCCL_DEFAULTS, TORCH_DEFAULTS, WITHOUT_RAS, WITHOUT_REVOKE
from torchft_plus.core.device.interfaces import describe_network, nearest_interface
from torchft_plus.core.launch.host.rank_environment import Place, common_environment, rank_environment
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.manager.start import state_settings
from torchft_plus.core.manager.start.state_settings import StateSettings
from torchft_plus.state import StateRegistry, StateServer, fetch_state
from torchft_plus.tools.runs.check import check

CUDA, HIP, ROCR = (f"{name}_VISIBLE_DEVICES" for name in ("CUDA", "HIP", "ROCR"))
_settings = partial(Settings.resolve, min_replica_size=1, lighthouse_address="127.0.0.1:1", environment={})


@pytest.fixture
def run(tmp_path: Path) -> RunFile:
    (path := tmp_path / "run.toml").write_text(
        '[fault_tolerance]\nenable = true\nstate_interfaces = ["lo", "127.0.0.9"]\ncatch_up_max_mb = 5\n'
        '[launch]\nreplicas = 2\nranks_per_replica = 2\ngpus_per_rank = 1\ncommand = ["true"]\n'
    )
    return RunFile.load(path)


def _of_second_group(run: RunFile, inherited: dict[str, str], rank: int = 0) -> dict[str, str]:
    return rank_environment(inherited, run, Place(1, 1, "", 1, "", Path()), rank)


@pytest.mark.parametrize(
    ("inherited", "own"),
    [
        ({}, {CUDA: "2,3"}),
        ({CUDA: "7, 6,5,4,1"}, {CUDA: "5,4"}),
        ({CUDA: "GPU-a,GPU-b,MIG-c,MIG-GPU-d/1/0"}, {CUDA: "MIG-c,MIG-GPU-d/1/0"}),
        ({HIP: "4,5,6,7"}, {HIP: "6,7"}),
        ({HIP: "4,5,6,7", CUDA: "0"}, {HIP: "6,7", CUDA: "6,7"}),
        ({ROCR: "4,5,6,7"}, {ROCR: "6,7"}),
        ({ROCR: "4,5,6,7", HIP: "0,1,2,3"}, {ROCR: "4,5,6,7", HIP: "2,3"}),
    ],
)
def test_inherited_devices_are_sliced(run: RunFile, inherited: dict[str, str], own: dict[str, str]) -> None:
    assert {
        name: value for name, value in _of_second_group(run, inherited).items() if "VISIBLE" in name
    } == own


@pytest.mark.parametrize("shown", ["", "4,5,6", "0,1,-1,2,3", "NoDevFiles"])
def test_too_few_gpus_are_refused_before_anything_starts(
    run: RunFile, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(CUDA, shown)
    with pytest.raises(ConfigError, match=r"CUDA_VISIBLE_DEVICES .* of 4 GPUs.* launch\.shared_gpus"):
        check(run, thorough=False)


def test_ranks_that_share_gpus_are_hosts_of_their_own_and_the_run_says_so(
    run: RunFile, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "NCCL_HOSTID" not in _of_second_group(run, {})
    run = RunFile.load(run.path, ["--launch.shared_gpus=3"])
    ranks = [
        rank_environment({CUDA: "7,5,6,4"}, run, Place(group, group, "", 1, "", Path()), rank)
        for group in range(2)
        for rank in range(2)
    ]
    assert [one[CUDA] for one in ranks] == ["7", "5", "6", "7"]
    assert len({one["NCCL_HOSTID"] for one in ranks}) == 4
    assert {(one["LOCAL_RANK"], one["LOCAL_WORLD_SIZE"], one["GROUP_WORLD_SIZE"]) for one in ranks} == {
        ("0", "1", "2")
    }
    monkeypatch.setenv(CUDA, "7,5,6")
    check(run, thorough=False)
    assert "take turns on 3 GPU(s)" in capsys.readouterr().err
    monkeypatch.setenv(CUDA, "7,5")
    with pytest.raises(ConfigError, match=r"lower launch\.shared_gpus"):
        check(run, thorough=False)


@pytest.mark.parametrize("flag", ["--launch.backend=slurm", "--launch.gpus_per_rank=0"])
def test_only_a_local_run_with_a_gpu_for_each_rank_can_share_them(run: RunFile, flag: str) -> None:
    with pytest.raises(ConfigError, match=r"launch\.shared_gpus is for trials"):
        RunFile.load(run.path, ["--launch.shared_gpus=1", flag])


def test_defaults_do_not_override_the_users_variables(
    run: RunFile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    given = {
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "3",
        "TORCH_NCCL_DUMP_ON_TIMEOUT": "1",
        "NCCL_RAS_ENABLE": "1",
    }
    assert _of_second_group(run, {})["NCCL_RAS_ENABLE"] == "0"
    assert _of_second_group(run, given).items() >= (TORCH_DEFAULTS | given).items()
    assert prepare_environment(frozenset({"revoke"}), given) == {"TORCH_NCCL_ENABLE_MONITORING": "0"}
    assert prepare_environment(frozenset(), {}) == TORCH_DEFAULTS | WITHOUT_RAS | WITHOUT_REVOKE
    monkeypatch.setattr(torch.version, "hip", "7.2")
    assert prepare_environment(frozenset(), {}) == TORCH_DEFAULTS | WITHOUT_RAS | RCCL_DEFAULTS
    assert caplog.text.count("may fault a survivor") == 1


@pytest.mark.parametrize(
    ("launch", "inherited", "nvls"),
    [
        ({}, {}, "0"),
        ({}, {"NCCL_NVLS_ENABLE": "1"}, "1"),
        ({"replicas": 1}, {}, None),
        ({"backend": "slurm"}, {}, None),
    ],
)
def test_nvls_is_off_only_where_groups_share_a_machine(tmp_path: Path, launch, inherited, nvls) -> None:
    launch = {"replicas": 2, "gpus_per_rank": 1, "command": ["true"]} | launch
    run = RunFile.from_document(tmp_path / "run.toml", {"launch": launch})
    assert common_environment(inherited, run).get("NCCL_NVLS_ENABLE") == nvls


@pytest.mark.parametrize(
    "name",
    ["NCCL_COMM_BLOCKING", "NCCL_COMM_ID", "NCCL_LAUNCH_ORDER_IMPLICIT", "CUDA_DEVICE_MAX_CONNECTIONS"],
)
def test_settings_that_would_hang_a_survivor_are_refused(name: str, tmp_path: Path) -> None:
    (path := tmp_path / "nccl.conf").write_text(f"#NCCL_COMM_BLOCKING=1\n{name}=1\n")
    for given in ({name: "1"}, {"NCCL_CONF_FILE": str(path)}):
        with pytest.raises(ValueError, match=f"{name} is .*unset it"):
            prepare_environment(frozenset(), given | {"WORLD_SIZE": "8"})


@pytest.fixture
def rocm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.version, "hip", "7.2")


@pytest.mark.usefixtures("rocm")
def test_rccl_reads_its_own_configuration_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".nccl.conf").write_text("NCCL_COMM_ID=host:1\n")
    (tmp_path / ".rccl.conf").write_text("NCCL_COMM_BLOCKING=1\n")
    with pytest.raises(ValueError, match=r"NCCL_COMM_BLOCKING .* rccl\.conf"):
        prepare_environment(frozenset(), {})
    assert prepare_environment(frozenset(), {"NCCL_COMM_BLOCKING": "0"})


@pytest.mark.parametrize(
    ("hip", "given", "cause"),
    [
        ("7.2", {}, None),
        ("7.2", {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}, None),
        ("7.2", {"CUDA_DEVICE_MAX_CONNECTIONS": "1", "GPU_MAX_HW_QUEUES": "2"}, None),
        ("7.2", {"GPU_MAX_HW_QUEUES": "1"}, "GPU_MAX_HW_QUEUES"),
        ("7.2", {"GPU_MAX_HW_QUEUES": "1", "WORLD_SIZE": "1"}, None),
        ("7.2", {"TORCHFT_PLUS_NCCL_PRIORITY": "high"}, "TORCHFT_PLUS_NCCL_PRIORITY"),
        ("7.2", {"DEBUG_HIP_IGNORE_STREAM_PRIORITY": "1"}, "DEBUG_HIP_IGNORE_STREAM_PRIORITY"),
        (None, {"GPU_MAX_HW_QUEUES": "2"}, None),
        (None, {"CUDA_DEVICE_MAX_CONNECTIONS": "2"}, "CUDA_DEVICE_MAX_CONNECTIONS"),
    ],
)
def test_each_platform_has_its_own_queue_variable(
    hip: str | None, given: dict[str, str], cause: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.version, "hip", hip)
    prepare_environment(frozenset({"revoke"}), environment := {"WORLD_SIZE": "8"} | given)
    shortage = queue_shortage(environment)
    assert (shortage and shortage.split()[0]) == cause
    assert stream_priority({}) == ("low" if hip else "high")


@pytest.mark.usefixtures("rocm")
def test_rccl_warnings_and_defaults_follow_cumem_and_channels(caplog: pytest.LogCaptureFixture) -> None:
    revoke = frozenset({"revoke"})
    given = {"NCCL_CUMEM_ENABLE": "1", "NCCL_MIN_NCHANNELS": "8"}
    assert prepare_environment(revoke, given)["NCCL_RUNTIME_CONNECT"] == "0" and not caplog.text
    assert "NCCL_RUNTIME_CONNECT" not in prepare_environment(revoke, {"NCCL_MIN_NCHANNELS": "112"})
    assert "without cuMem" in caplog.text and "NCCL_MIN_NCHANNELS is 112" in caplog.text


def test_shrink_and_grow_are_opt_in() -> None:
    nccl = SimpleNamespace(features=frozenset({"revoke", "shrink", "grow"}))
    assert wanted_features(nccl, {}) == {"revoke"}
    assert wanted_features(nccl, {"TORCHFT_PLUS_NCCL_WITHOUT": "revoke"}) == set()
    both = {"TORCHFT_PLUS_NCCL_WITH": "shrink,grow", "TORCHFT_PLUS_NCCL_WITHOUT": "grow"}
    assert wanted_features(nccl, both) == {"revoke", "shrink"}
    with pytest.raises(ValueError, match="TORCHFT_PLUS_NCCL_WITH is 'shrunk'"):
        wanted_features(nccl, {"TORCHFT_PLUS_NCCL_WITH": "shrunk"})
    with pytest.raises(ValueError, match="low or high"):
        stream_priority({"TORCHFT_PLUS_NCCL_PRIORITY": "1"})


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_an_unavailable_backend_gets_a_clear_error() -> None:
    for name, sentence in (
        ("nccl", "name no backend"),
        ("rccl", "ROCm build"),
        ("ncl", "did you mean 'nccl'"),
    ):
        with pytest.raises((RuntimeError, ValueError), match=sentence):
            backend(name)
    with pytest.raises(ValueError, match="give 1 to 64"):
        max_ctas({"TORCHFT_PLUS_NCCL_MAX_CTAS": "0"})


def test_the_nearest_fast_interface_is_chosen(tmp_path: Path) -> None:
    def add(link: str, place: str, node: int, **files: object) -> None:
        (target := tmp_path / "devices" / place).mkdir(parents=True)
        (target / "numa_node").write_text(f"{node}\n")
        (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / link).symlink_to(target)
        for name, value in files.items():
            (tmp_path / link).with_name(name).write_text(f"{value}\n")

    for gpu, place, node in (("g0", "r0/s0", 0), ("g1", "r0/s1", 0), ("g2", "r1/s0", 1), ("g3", "r3", 0)):
        add(f"bus/pci/devices/{gpu}", f"{place}/{gpu}", node)
    for name, place, node in (
        ("0", "r0/s0", 0),
        ("1", "r0/s1", 0),
        ("2", "r2", 1),
        ("no address", "r1/s0", 1),
    ):
        add(f"class/net/{name}/device", f"{place}/{name}", node, operstate="up", speed=400_000)
    add("class/net/8/device", "r1/s0/management", 1, operstate="up", speed=10_000)
    add("class/net/9/device", "r1/s0/unplugged", 1, operstate="down", speed=400_000)
    asked = [("g0", 1), ("g1", 0), ("g2", 0), ("g3", 0), ("g3", 1), ("unknown", 0)]
    found = [nearest_interface(gpu, rank, lambda name: str(int(name)), tmp_path) for gpu, rank in asked]
    assert found == ["0", "1", "2", "0", "1", None]


@pytest.mark.parametrize(
    ("addressed", "nccl", "gloo", "chosen"),
    [
        ("eno1 bond0", "", "", "bond0"),
        ("eno1 vlan7", "", "", "vlan7"),
        ("veth net1", "", "", "net1"),
        ("veth net1", "veth,net", "", "net1"),
        ("eno1 veth", "", "", "eno1"),
        ("eno2 br0", "", "", "eno2"),
        ("veth eno1", "", "", None),
        ("cloud eno1", "", "", "cloud"),
        ("eno1 bond0 net1", "ib,net", "", "net1"),
        ("eno1 bond0 net1", "=bond,net1", "", "net1"),
        ("eno1 bond0 net1", "^lo,bond", "", "net1"),
        ("eno1 bond0 veth", "^=bond0", "", "eno1"),
        ("eno1 bond0 net1", "eno", "net1", "net1"),
        ("eno1 bond0", "", "missing", None),
        ("bond0 eno1", "eno1", "eno1", None),
    ],
)
def test_virtual_and_named_interfaces(
    tmp_path: Path, addressed: str, nccl: str, gloo: str, chosen: str | None
) -> None:
    """The first interface with an address routes to the Lighthouse."""
    (tmp_path / "bus/pci/devices/gpu").mkdir(parents=True)
    net = tmp_path / "class/net"
    cards = {"eno1": 1000, "eno2": 2500, "ens1": 100_000, "cloud": -1}
    virtual = {"bond0": 200_000, "vlan7": -1, "net1": 100_000, "veth": 10_000, "br0": 10_000}
    for name, speed in (cards | virtual).items():
        (net / name / ("device" if name in cards else "")).mkdir(parents=True)
        (net / name / "speed").write_text(f"{speed}\n")
        (net / name / "operstate").write_text("up\n")
    (net / "br0/bridge").mkdir()
    for upper, lower in (("bond0", "ens1"), ("vlan7", "bond0"), ("br0", "eno1"), ("br0", "veth")):
        (net / upper / f"lower_{lower}").symlink_to(net / lower)

    def address_of(name: str) -> str:
        return str(addressed.split().index(name))

    variables = {"NCCL_SOCKET_IFNAME": nccl, "GLOO_SOCKET_IFNAME": gloo}
    assert nearest_interface("gpu", 0, address_of, tmp_path, "0", variables) == chosen
    assert nearest_interface(None, 0, address_of, tmp_path, "0", variables) == (
        chosen if nccl or gloo else None
    )
    if addressed.startswith("eno1 bond0"):
        text = "eno1 at 1 Gb/s; state_interfaces could name bond0 at 200 Gb/s"
        assert describe_network("0", address_of, tmp_path) == text


def test_the_run_file_names_an_interface_for_each_rank(run: RunFile) -> None:
    environments = [_of_second_group(run, {}, rank) for rank in (0, 1)]
    found = [StateSettings.resolve(_settings(environment=one), None, one) for one in environments]
    assert [(one.hosts, one.catch_up_max_bytes) for one in found] == [
        (("127.0.0.1",), 5e6),
        (("127.0.0.9",), 5e6),
    ]


def test_an_automatically_chosen_interface_is_served_alongside_the_default_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_settings, "pci_address", str)
    monkeypatch.setattr(state_settings, "nearest_interface", lambda gpu, *_, **__: gpu and "lo")
    remote, gpu = replace(_settings(), bind_host="192.0.2.1"), torch.device("cuda", 0)
    assert StateSettings.resolve(remote, gpu).hosts == ("127.0.0.1", "192.0.2.1")
    assert StateSettings.resolve(replace(remote, bind_was_given=True), gpu).hosts == ("192.0.2.1",)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    before_set_device = {"LOCAL_RANK": "3", "TORCHFT_PLUS_PROCESS_GROUP": "nccl"}
    assert StateSettings.resolve(remote, None, before_set_device).why.endswith("nearest to cuda:3")
    with_own_gpus = {"LOCAL_RANK": "3", "CUDA_VISIBLE_DEVICES": "4,5,6,7"}
    assert StateSettings.resolve(remote, None, with_own_gpus).why.endswith("nearest to cuda:3")
    named_gloo = with_own_gpus | {"TORCHFT_PLUS_PROCESS_GROUP": "gloo"}
    assert StateSettings.resolve(remote, None, named_gloo).hosts == ("192.0.2.1",)
    assert StateSettings.resolve(remote, None, {"LOCAL_RANK": "3"}).hosts == ("192.0.2.1",)
    security = Security.resolve({"TORCHFT_PLUS_TOKEN": "a token that is long enough".replace(" ", "-")})
    server = StateServer(StateRegistry(), second_host="127.0.0.2", security=security)
    server.pin(Head(1, 1), 2)
    server.publish(Head(1, 1))
    assert (
        len([fetch_state(StateRegistry(), Head(1, 1), [one], security=security) for one in server.addresses])
        == 2
    )
    server.close()


@pytest.mark.parametrize(
    "wrong", [{"state_interfaces": ["ib.invalid"]}, {"state_transport": "rdma"}, {"catch_up_max_mb": 0}]
)
def test_a_wrong_setting_is_named(wrong: dict[str, object]) -> None:
    with pytest.raises(SettingsError, match=next(iter(wrong))):
        StateSettings.resolve(_settings(**wrong), None)
