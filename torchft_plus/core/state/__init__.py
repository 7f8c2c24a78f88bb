"""Replica state: the registry, the donor that serves state, and the joiner that catches up without blocking its peers.

A joiner takes part from its first quorum, with zeros that are not counted:

- It fetches and applies the base's *plain values*: optimizer options, schedules, data positions and changed attributes.
- It downloads the tensors in place, in the background, and records its optimizer steps meanwhile.
- It replays the record, spread over step boundaries so that no group waits.
- The result is verified (rule M15).

Donors share a download in proportion to their speed, and a donor's death costs only its running 4 MiB pieces. A donor
that lacks the memory for its copy drops the snapshot. Each side hashes the state once, so corruption shows at the end
and the recovery starts over. From then on that joiner asks for a checksum of each piece, and corruption costs only that
piece.

A joiner skips every shared tensor that it already holds, such as a frozen base model. The check at the end includes
those tensors. A group that has not loaded its weights, as under TorchTitan, fetches them all.

State is not kept in shared memory across a restart. Only the newest snapshot is useful, and copying it at every commit
costs more than one fetch.
"""

import lazy_loader

# The names in __init__.pyi load on first use, so that a pure module such as ``donor_choice`` imports without torch.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
