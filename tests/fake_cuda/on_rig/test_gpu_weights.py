"""Publishing weights that are on a GPU."""

from __future__ import annotations

import torch
from fake_cuda.control import Fake
from support.rank_processes import Rank, run_ranks

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.weights.publisher import Learner, Publisher


def _publish(_: Rank) -> None:
    torch.cuda.set_device(1)
    fake, heads = Fake(), []
    on_host = {"matrix": torch.randn(301, 7).t(), "count": torch.arange(5)}
    on_gpu = {name: tensor.cuda() for name, tensor in on_host.items()}
    note_training_thread()
    with LighthouseServer("127.0.0.1:0") as lighthouse:
        learner = Learner(lighthouse.address(), "default", "a", 0, 1, "127.0.0.1", Security.resolve())
        expected, publisher = (
            Publisher(name, weights, None, torch.bfloat16, learner, lambda: heads[-1])
            for name, weights in (("host", on_host), ("gpu", on_gpu))
        )
        for step in range(1, 4):  # The third version reuses the memory of the first.
            heads.append(Head(step, 1))
            fake["host_syncs"] = fake["bytes_to_host"] = fake["pinned_bytes"] = 0
            with fake.holding(0):
                assert publisher.publish() and expected.publish()
                for tensor in [*on_gpu.values(), *on_host.values()]:
                    tensor += 1
            assert publisher.version == expected.version
            assert fake["host_syncs"] == fake["bytes_to_pageable"] == 0
            assert fake["bytes_to_host"] == 301 * 7 * 2 + 5 * 8
        assert fake["pinned_bytes"] == 0 and fake["contexts"] == 1 << 1
        publisher.close()
        expected.close()


def test_weights_are_cast_on_the_gpu_and_copied_before_the_next_update_without_waiting() -> None:
    run_ranks(_publish, 1)
