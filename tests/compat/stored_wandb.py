"""Writes the folder that a release's writer leaves of an offline run of Weights & Biases.

    PYTHONPATH=CHECKOUT python tests/compat/stored_wandb.py tests/compat/fixtures/RELEASE

Of wandb's own file, only the start of the run and the rows are kept. Its other records describe this machine.
"""

import importlib
import json
import os
import sys
import zlib
from pathlib import Path
from unittest import mock

from stored_state import pack

from torchft_plus.titan.metrics import wandb_files
from torchft_plus.titan.metrics.handover import Row, Term
from torchft_plus.titan.metrics.wandb_sink import WandbSink

OFFLINE = {
    "WANDB_MODE": "offline",
    "WANDB_SILENT": "true",
    "WANDB_CONSOLE": "off",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
}
LAST_STEP = 4


def write_rows(term, steps):
    """Be the writer for ``term``. Return the first step that the earlier writers' files lack."""
    with mock.patch.dict(os.environ, OFFLINE):
        sink = WandbSink("tb", {})
        try:
            sink.open(term)
            first_missing = sink.first_missing
            sink.write([Row(step, 1.0, {"loss": 1 / step}) for step in steps])
        finally:
            sink.close(done=False)
            importlib.import_module("wandb").teardown()
    return first_missing


def keep_start_and_rows(file):
    record_type = importlib.import_module("wandb.proto.wandb_internal_pb2").Record
    header = wandb_files._FILE_HEADER
    kept = header
    for _, data in wandb_files._records_in(file.read_bytes().removeprefix(header), len(header)):
        record = record_type.FromString(data)
        if record.HasField("run"):
            data = record_type(run={"run_id": record.run.run_id}).SerializeToString()
        elif not record.HasField("history"):
            continue
        checksum = zlib.crc32(bytes([wandb_files._WHOLE]) + data)
        kept += wandb_files._CHUNK_HEADER.pack(checksum, len(data), wandb_files._WHOLE) + data
    file.write_bytes(kept)


def write_run():
    write_rows(Term("1", "1", 0, 0), range(1, LAST_STEP + 1))
    # The deepest come first, so that a folder is empty by its turn.
    for path in sorted(Path("tb").rglob("*"), reverse=True):
        if path.is_dir() and not path.is_symlink():
            if not any(path.iterdir()):
                path.rmdir()
        elif path.suffix == ".wandb":
            keep_start_and_rows(path)
        elif not path.parent.name.startswith("writers-"):
            path.unlink()
    Path("expected.json").write_text(json.dumps(LAST_STEP + 1))


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "wandb.tar.xz", write_run)
