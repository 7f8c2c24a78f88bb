"""A launcher that ends does not wait long for SLURM."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.launch.backends.slurm import SlurmBackend
from torchft_plus.core.launch.backends.slurm_growth import ExtraNodes


def test_a_silent_scancel_does_not_hold_the_exit(tmp_path, monkeypatch, caplog):
    for name, command in {"squeue": "echo 8 RUNNING node", "scancel": "exec /bin/sleep 20"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(deadlines, "RELEASE_HOSTS", replace(deadlines.RELEASE_HOSTS, s=0.1))
    backend = SimpleNamespace(_environment={"PATH": str(tmp_path)}, _job="7")
    ExtraNodes("7", partial(SlurmBackend._query, backend)).close(keep_jobs=False)
    assert "end with job 7" in caplog.text and "timed out" in caplog.text
