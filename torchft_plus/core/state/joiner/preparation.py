"""Does the part of a download that needs no donor, while a restarted rank still builds and warms up its model.

The transfer itself cannot start that early. It writes into the tensors that a warm-up updates, and from its start the group
has to vote in every step, so the other groups would wait for the warm-up.
"""

from __future__ import annotations

import threading

import torch

from torchft_plus.core.device.threads import become_helper, note_training_thread
from torchft_plus.core.process.cores import cores_of_rank
from torchft_plus.core.state.model.batched_sums import has_kernel
from torchft_plus.core.state.model.digest import factors
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.model.staging import RECEIVE_BUFFERS, pinned
from torchft_plus.core.state.transport.width import connections_per_peer


def prepare_download() -> threading.Thread | None:
    """Start the preparation, and return its thread, or None without a GPU. Call on the training thread.

    Nothing has to wait for the thread, because a download does whatever is still missing.
    """
    device = note_training_thread()
    if device is None:
        return None
    thread = threading.Thread(target=_prepare, args=(device,), name="state-preparation")
    thread.start()
    return thread


def _prepare(device: torch.device) -> None:
    become_helper("state")
    # torch keeps pinned memory that is released, so the connections get these buffers.
    count = RECEIVE_BUFFERS * connections_per_peer(cores_of_rank(), peers=1)
    buffers = [pinned(PIECE_BYTES) for _ in range(count)]
    buffers.clear()
    has_kernel(device)  # This compiles and tests the kernel of the checksums.
    for lane in (0, 1):
        factors(device, lane)
