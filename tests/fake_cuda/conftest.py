from __future__ import annotations

import os

# These need the CUDA build: scripts/test --ci runs them through ``python -m fake_cuda``.
collect_ignore = [] if "FAKE_NCCL_FOLDER" in os.environ else ["on_rig"]
