"""``save_checkpoint`` and ``load_checkpoint`` with a URL, against an S3 server on loopback."""

import errno
import sys

import fsspec
import pytest
import s3fs
import torch
from safetensors.torch import load
from support.checkpoint_jobs import lone_job, plain_weights, run_all
from support.storage_faults import retry_quickly

from torchft_plus import SettingsError
from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")]


def steps_and_names(bucket):
    return [(int(key.split("-")[1]), key.rpartition("/")[2]) for key in bucket.objects()]


def key_of(bucket, step, suffix="rank-0.safetensors"):
    (key,) = (key for key in bucket.objects() if f"step-{step}-" in key and key.endswith(suffix))
    return key


def resume(folder):
    with lone_job() as job:
        assert job.manager.load_checkpoint(folder)
        return job.manager.current_step(), job.train(8)


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("background", [False, True])
def test_two_ranks_save_prune_and_resume(bucket, tmp_path, monkeypatch, background):
    monkeypatch.chdir(tmp_path)

    def script(job, steps):
        found = job.manager.load_checkpoint(f"{bucket.url}/run/")
        return found, job.train(steps, f"{bucket.url}/run", background=background)

    assert run_all(lambda job: script(job, 6), ranks=2) == [(False, plain_weights(6))] * 2
    names = [f"rank-{rank}.safetensors{marker}" for rank in range(2) for marker in ("", ".committed")]
    assert steps_and_names(bucket) == [(step, name) for step in (4, 6) for name in names]
    assert load(bucket.get(key_of(bucket, 6)))["model/2.bias"].tolist() == plain_weights(6)[-1]
    assert run_all(lambda job: script(job, 7), ranks=2) == [(True, plain_weights(7))] * 2
    assert not list(tmp_path.iterdir())


def test_only_a_committed_and_intact_checkpoint_is_chosen(bucket):
    with lone_job() as job:
        job.train(6, folder := f"{bucket.url}/run", keep=None)
    bucket.client.delete_object(Bucket=bucket.name, Key=key_of(bucket, 6, ".committed"))
    assert resume(folder) == (4, plain_weights(8))
    bucket.put(key_of(bucket, 4), bucket.get(key_of(bucket, 4))[:-1])
    assert resume(folder) == (2, plain_weights(8))
    assert resume(f"{bucket.url}/{key_of(bucket, 6)}") == (6, plain_weights(8))


@pytest.mark.long
def test_the_copy_of_a_local_folder_loads_without_markers(bucket, tmp_path):
    with lone_job() as job:
        job.train(4, tmp_path)
    for path in tmp_path.glob("*/*"):
        bucket.put(f"run/{path.relative_to(tmp_path)}", path.read_bytes())
    assert resume(f"{bucket.url}/run") == (4, plain_weights(8))


@pytest.mark.long
def test_an_interrupted_upload_keeps_the_earlier_file_of_its_step(bucket, monkeypatch):
    monkeypatch.setattr(s3fs.S3FileSystem, "default_block_size", 5 << 20)
    large, write = {"table": torch.arange(5 << 20, dtype=torch.int32)}, s3fs.S3File.write

    def write_a_part(file, data):
        if file.tell() > 5 << 20:
            raise OSError(errno.ECONNRESET, "Connection reset by peer")
        return write(file, data)

    with lone_job() as job:
        job.manager.state.register_tensors("large", lambda: large)
        job.train(2, folder := f"{bucket.url}/run")
        with monkeypatch.context() as patch:
            patch.setattr(s3fs.S3File, "write", write_a_part)
            job.manager.save_checkpoint(folder)
        job.train(3)
    assert not bucket.client.list_multipart_uploads(Bucket=bucket.name).get("Uploads")
    with lone_job() as job:
        loaded = {"table": torch.zeros_like(large["table"])}
        job.manager.state.register_tensors("large", lambda: loaded)
        assert job.manager.load_checkpoint(folder)
    assert torch.equal(loaded["table"], large["table"])


@pytest.mark.long
def test_a_missing_bucket_is_an_error_and_is_not_created(bucket):
    with pytest.raises(FileNotFoundError, match="bucket does not exist"), lone_job() as job:
        job.train(3, f"{bucket.url}-missing/run")
    assert f"{bucket.name}-missing" not in str(bucket.client.list_buckets())


def test_a_store_that_refuses_the_listing_is_not_taken_for_an_empty_one(bucket, monkeypatch):
    async def refuse(*_, **__):
        raise PermissionError("Access Denied")

    monkeypatch.setattr(s3fs.S3FileSystem, "_call_s3", refuse)
    monkeypatch.setattr(s3fs.S3FileSystem, "_lsdir", refuse)
    retry_quickly(monkeypatch, attempts=2)
    with pytest.raises(StorageUnavailable, match="Access Denied"):
        resume(f"{bucket.url}/run")


def test_a_missing_library_gives_the_install_line(bucket, manager, monkeypatch):
    monkeypatch.setitem(sys.modules, "s3fs", None)
    monkeypatch.delitem(sys.modules["fsspec.registry"]._registry, "s3", raising=False)
    with pytest.raises(SettingsError, match=r'pip install "torchft-plus\[s3\]"'):
        manager.load_checkpoint(f"{bucket.url}/run")


def test_a_file_system_with_folders_is_left_without_empty_ones(tmp_path):
    with lone_job() as job:
        job.train(6, folder := f"memory://{tmp_path.name}/run", keep=1)
    files, path = fsspec.url_to_fs(folder)
    assert len(files.ls(path)) == 1
    assert resume(folder) == (6, plain_weights(8))
    files.rm(path, recursive=True)
