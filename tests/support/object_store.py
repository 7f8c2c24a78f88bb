"""An S3 server on loopback: moto's, in a thread of the test's process."""

import os
import uuid

import pytest


class Bucket:
    """An empty bucket, seen through boto3 rather than through our code."""

    def __init__(self, client, stop_server):
        self.client, self.name = client, f"test-{uuid.uuid4().hex}"
        self.stop_server = stop_server
        self.url = f"s3://{self.name}"
        client.create_bucket(Bucket=self.name)

    def objects(self):
        return sorted(one["Key"] for one in self.client.list_objects_v2(Bucket=self.name).get("Contents", []))

    def get(self, key):
        return self.client.get_object(Bucket=self.name, Key=key)["Body"].read()

    def put(self, key, data):
        self.client.put_object(Bucket=self.name, Key=key, Body=data)


@pytest.fixture
def bucket(monkeypatch):
    """Point this process and its children at a new server. No profile, proxy or instance metadata is consulted."""
    for name in [name for name in os.environ if name.upper().startswith(("AWS_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    environment = {
        "AWS_ACCESS_KEY_ID": "testing",
        "AWS_SECRET_ACCESS_KEY": "testing",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "NO_PROXY": "127.0.0.1",
        "no_proxy": "127.0.0.1",
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    import boto3
    import s3fs
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        s3fs.S3FileSystem.clear_instance_cache()
        yield Bucket(boto3.Session().client("s3", endpoint_url=endpoint), server.stop)
    finally:
        s3fs.S3FileSystem.clear_instance_cache()
        server.stop()
