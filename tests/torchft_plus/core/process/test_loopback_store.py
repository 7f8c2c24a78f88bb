"""The group's store of a local run listens on loopback, and lasts as long as torch's own would."""

import os
import sys

import pytest
import torch.distributed as dist
from support import own_processes
from support.ports import free_port

from torchft_plus.core.config import RunFile
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch.host.rank_environment import loopback_defaults
from torchft_plus.core.process import loopback_store, nested_store


@pytest.mark.parametrize("patches_trainers", [False, True])
def test_each_store_of_a_rank_listens_on_loopback_until_it_is_dropped(monkeypatch, patches_trainers):
    port = free_port()
    variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}
    for name, value in (variables | {loopback_store.VARIABLE: "1", nested_store.VARIABLE: ""}).items():
        monkeypatch.setenv(name, value)
    module = sys.modules["torch.distributed.rendezvous"]
    monkeypatch.setattr(module, "_create_c10d_store", module._create_c10d_store)  # It is restored afterwards.
    loopback_store.patch(module)  # As our sitecustomize does.
    loopback_store.install()
    if patches_trainers:
        nested_store.patch(module)

    def hosts():
        found = own_processes.listeners(os.getpid())
        return [address[0] for kind, address in found if kind == "tcp" and address[1] == port]

    for _ in range(2):
        store, _, _ = next(dist.rendezvous("env://", 0, 1))
        assert hosts() == ["127.0.0.1"] and not store.check(["key"])
        store.set("key", "")
        del store
        assert hosts() == []


@pytest.mark.parametrize(
    ("flag", "is_private"),
    [
        ("--lighthouse.bind=", True),
        ("--lighthouse.bind=[::1]:0", True),
        ("--lighthouse.bind=[::]:0", False),
        ("--fault_tolerance.lighthouse=[::1]:29510", True),
        ("--fault_tolerance.lighthouse=http://localhost:29510", True),
        ("--fault_tolerance.lighthouse=127.0.0.1:29510,10.0.0.1:29510", False),
        ("--fault_tolerance.lighthouse=127.example.org:29510", False),
        ("--fault_tolerance.lighthouse=file:/shared/address", False),
    ],
)
def test_gloo_and_nccl_stay_on_loopback_if_the_lighthouse_does(flag, is_private):
    run = RunFile.load(NO_FILE, ['--launch.command=["python", "train.py"]', flag])
    assert list(loopback_defaults(run, {}).values()) == ["lo", "lo"] * is_private
