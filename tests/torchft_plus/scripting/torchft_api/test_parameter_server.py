"""A ``ParameterServer`` listens only at its host, and opens a session only for a client with its token."""

import os
import socket
import urllib.error

import pytest
import torch
from run_security import OTHER_TOKEN, TOKEN
from support import own_processes

from lighthouse.common.security import Security
from torchft_plus.parameter_server import ParameterServer
from torchft_plus.process_group import ProcessGroupGloo


class Doubler(ParameterServer):
    @classmethod
    def new_process_group(cls):
        return ProcessGroupGloo()

    def forward(self, session_id, pg):
        pg.allreduce([torch.ones(1)], torch.distributed.ReduceOp.SUM).wait()


def test_only_a_client_with_the_token_gets_a_session(monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_TOKEN", TOKEN)
    before = own_processes.listeners(os.getpid())
    server = Doubler(0)
    try:
        added = own_processes.listeners(os.getpid()) - before
        assert [address[0] for _, address in added] == ["127.0.0.1"] * 2
        monkeypatch.setenv("TORCHFT_PLUS_TOKEN", OTHER_TOKEN)
        with pytest.raises(urllib.error.HTTPError, match="the same TORCHFT_PLUS_TOKEN") as refusal:
            Doubler.new_session(server.address())
        refusal.value.close()
        monkeypatch.setenv("TORCHFT_PLUS_TOKEN", Security(TOKEN).read_only().token)  # As a worker has it.
        group = Doubler.new_session(server.address())
        group.allreduce([total := torch.ones(1)], torch.distributed.ReduceOp.SUM).wait()
        group.shutdown()
        assert total.item() == 2
        # gloo's addresses start with the host's name.
        store = server._store
        keys = store.list_keys() if hasattr(store, "list_keys") else []
        assert not any(socket.gethostname().encode() in store.get(key) for key in keys)
    finally:
        server.shutdown()
