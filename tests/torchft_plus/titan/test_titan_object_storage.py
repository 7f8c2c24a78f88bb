"""``checkpoint.folder`` as a URL, against an S3 server on loopback."""

import importlib.util

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import Runs

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.3", "0.4", "0.5"), pytest.mark.timeout(400)]


@pytest.fixture
def runs(tmp_path):
    runs = Runs(tmp_path)
    runs.text += (
        "[checkpoint]\nenable = true\ninterval = 2\nkeep_latest_k = 2\nlast_save_model_only = false\n"
    )
    yield runs
    runs.close()


def complete_steps(bucket):
    return sorted(int(key.split("/")[1][5:]) for key in bucket.objects() if key.endswith("/.metadata"))


@pytest.mark.long
def test_a_run_resumes_from_the_newest_intact_checkpoint_in_a_bucket(bucket, runs, tmp_path):
    def train(name):
        options = ["--checkpoint.folder", f"{bucket.url}/run", "--checkpoint.async_mode", "async"]
        assert runs.start(name, 6, *options).wait(180) == 0, runs.tails()
        return runs.result(name)

    runs.start_lighthouse(expected=1)
    whole = train("whole")
    assert complete_steps(bucket)[-2:] == [4, 6]
    assert not [path for path in tmp_path.rglob("*") if path.name.startswith(("step-", "s3:"))]
    (data,) = (key for key in bucket.objects() if key.startswith("run/step-6/") and key.endswith(".distcp"))
    bucket.put(data, b"damaged")
    runs.close()
    runs.start_lighthouse(expected=1)
    resumed = train("resumed")
    assert [event["step"] for event in runs.events("replica_0", "commit")][-3:] == [6, 5, 6]
    assert resumed["parameters"] == whole["parameters"]
    assert any("step-6 is damaged" in event["text"] for event in runs.events("replica_0", "warning"))
    assert bucket.get(data) != b"damaged"
