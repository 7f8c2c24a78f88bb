"""No test reaches another machine. Outside addresses appear here only as arguments of the guard's decisions."""

import os
import socket
import subprocess
import sys

import pytest
from network_guard import (
    LOG_VARIABLE,
    allows_address,
    allows_name_server,
    allows_unknown_name,
    hosts_of_target,
    is_route_probe,
)
from support import forks, offline

FORBIDDEN = "127.0.0.77"
FORBID = f"""
import sys
guard = sys.modules["network_guard"]  # scripts/test makes each environment import it.
guard.allows_address = lambda address, **facts: address != "{FORBIDDEN}"
"""
"""Makes a loopback address stand for an outside one, so that a broken guard sends nothing beyond this machine."""
HIDE_REFUSAL = f"""{FORBID}
import contextlib, socket
with contextlib.suppress(OSError):
    socket.create_connection(("{FORBIDDEN}", 1))
"""
WAYS = {
    "connect": "socket.socket().connect(address)",
    "connect_ex": "socket.socket().connect_ex(address)",
    "sendto": "socket.socket(type=socket.SOCK_DGRAM).sendto(b'x', 0, address)",
    "sendmsg": "socket.socket(type=socket.SOCK_DGRAM).sendmsg([b'x'], [], 0, address)",
    "TLS": "ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(socket.socket(), server_hostname='a').connect(address)",
    "asyncio": "asyncio.run(asyncio.open_connection(*address))",
    "HTTP": "urllib.request.urlopen(f'http://{target}', timeout=5)",
    "gRPC": "grpc.insecure_channel(target)",
    "gRPC with TLS": "grpc.secure_channel(target=target, credentials=grpc.ssl_channel_credentials())",
    "gRPC with asyncio": "grpc.aio.insecure_channel(target)",
    "torch's store": "torch.distributed.TCPStore(*address, timeout=datetime.timedelta(seconds=1))",
}
TRY_EACH_WAY = f"""
import asyncio, datetime, socket, ssl, urllib.request, grpc, torch.distributed
{FORBID}
guard._log = sys.argv[1]
address = ("{FORBIDDEN}", int(sys.argv[2]))
target = "%s:%d" % address
for name, statement in {WAYS}.items():
    try:
        exec(statement)
    except OSError as error:
        if "a test may not address" in str(error):
            print(name)
"""


@pytest.mark.parametrize("address", ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::"])
def test_loopback_is_allowed(address):
    assert allows_address(address)


@pytest.mark.parametrize("in_test_namespace", [False, True])
@pytest.mark.parametrize(
    "address",
    [
        *("169.254.169.254", "169.254.170.2", "::ffff:169.254.169.254", "fd00:ec2::254", "100.100.100.200"),
        *("192.168.0.1", "172.17.0.1", "198.51.100.1", "2001:db8::1", "fe80::1%eth0"),
    ],
)
def test_metadata_services_and_other_machines_are_refused(address, in_test_namespace):
    assert not allows_address(address, in_test_namespace=in_test_namespace)


@pytest.mark.parametrize("address", ["10.99.0.2", "10.244.0.1", "::ffff:10.96.0.1"])
def test_a_test_host_is_allowed_only_from_a_namespace_of_the_test(address):
    assert allows_address(address, in_test_namespace=True)
    assert not allows_address(address)


def test_an_own_address_is_allowed_but_no_group_of_receivers():
    assert allows_address("172.17.0.2", is_own=True)
    for address in ("224.0.0.251", "ff02::1", "255.255.255.255"):
        assert not allows_address(address, is_own=True)


def test_only_the_products_question_for_its_default_route_is_excepted():
    assert is_route_probe(("192.0.2.1", 9), is_datagram=True)
    assert not is_route_probe(("192.0.2.1", 9), is_datagram=False)
    assert not is_route_probe(("192.0.2.1", 53), is_datagram=True)
    assert not allows_address("192.0.2.1")


def test_only_a_made_up_name_may_be_unknown():
    assert all(map(allows_unknown_name, ["node-7", "no.invalid", "NO.INVALID."]))
    assert not any(map(allows_unknown_name, ["metadata.google.internal", "huggingface.co.", "invalid.org"]))


def test_only_a_name_server_in_a_namespace_of_the_test_is_asked():
    assert allows_name_server(["10.250.0.1"], in_test_namespace=True)
    assert not allows_name_server(["10.250.0.1"], in_test_namespace=False)
    for servers in ([], ["127.0.0.53"], ["10.250.0.1", "198.51.100.1"], ["2001:db8::1"]):
        assert not allows_name_server(servers, in_test_namespace=True)


@pytest.mark.parametrize(
    ("target", "hosts"),
    [
        ("a.example:1", ["a.example"]),
        ("a.example", ["a.example"]),
        ("[::1]:1", ["::1"]),
        ("dns:///a.example:1", ["a.example"]),
        ("dns://198.51.100.1:53/localhost:1", ["198.51.100.1", "localhost"]),
        ("ipv4:127.0.0.1:1,198.51.100.1", ["127.0.0.1", "198.51.100.1"]),
        ("ipv6:[::1]:1,2001:db8::1", ["::1", "2001:db8::1"]),
        ("unix:/run/a.socket", []),
    ],
)
def test_every_host_of_a_grpc_target_is_found(target, hosts):
    assert hosts_of_target(target) == hosts


def test_proxies_and_cloud_accounts_are_hidden_from_the_tests():
    outside = ["https_proxy", "ALL_PROXY", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_EC2_METADATA_DISABLED"]
    found = offline.variables_for_tests(dict.fromkeys([*outside, "HOME"], "given"))
    assert found == {"HOME": "given", **offline.SWITCHES}
    assert offline.SWITCHES.items() <= os.environ.items()


def test_botocore_has_no_metadata_service_to_ask():
    utils = pytest.importorskip("botocore.utils")
    assert utils.IMDSFetcher()._disabled


def test_each_way_to_connect_is_refused_before_anything_is_sent(tmp_path):
    (tmp_path / "ways.py").write_text(TRY_EACH_WAY)
    (log := tmp_path / "log").touch()
    with socket.create_server((FORBIDDEN, 0)) as stream, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        datagrams.bind(stream.getsockname())
        command = [sys.executable, "ways.py", str(log), str(stream.getsockname()[1])]
        ended = forks.run(command, cwd=tmp_path, env={}, capture_output=True, text=True, timeout=100)
        assert ended.stdout.splitlines() == list(WAYS), ended.stderr
        assert log.read_text().count(f"a test may not address {FORBIDDEN}, as process") == len(WAYS)
        stream.setblocking(False)
        for receive in (stream.accept, lambda: datagrams.recv(1, socket.MSG_DONTWAIT)):
            with pytest.raises(BlockingIOError):
                receive()


def test_a_test_fails_even_if_its_process_hides_the_refusal(pytester, monkeypatch):
    pytester.makepyfile(
        f"""
        import subprocess, sys, pytest

        def test_that_tries():
            subprocess.run([sys.executable, "-c", {HIDE_REFUSAL!r}], check=True, timeout=60)

        @pytest.mark.xfail
        def test_that_is_expected_to_fail():
            test_that_tries()
            assert False

        def test_after_them(): ...
        """
    )
    monkeypatch.setenv("PYTHONPATH", str(forks.ROOT / "tests"))
    result = pytester.runpytest_subprocess(
        "--disable-plugin-autoload", "-p", "support.forbid_network", timeout=100
    )
    result.assert_outcomes(failed=2, passed=1)
    result.stdout.fnmatch_lines(
        [f"a test may not address {FORBIDDEN}, as process *", "*in create_connection"]
    )


def test_a_script_of_tests_fails_too():
    script = f"import sys\nfrom support import offline\ndef main(): exec({HIDE_REFUSAL!r})\nsys.exit(offline.run_main(main))"
    command = [sys.executable, "-c", script]
    ended = subprocess.run(command, cwd=forks.ROOT / "tests", capture_output=True, text=True, timeout=100)
    assert ended.returncode == 1
    assert ended.stderr.startswith(f"a test may not address {FORBIDDEN}, as process")


@pytest.mark.slow
def test_other_programs_have_no_route_but_set_up_has_the_machines_network(tmp_path):
    if not offline.has_own_namespace():
        pytest.skip("network namespaces need root and iproute2")
    routes = subprocess.check_output(["ip", "route", "show", "table", "all"], text=True, timeout=60)
    assert all(" dev lo " in route for route in routes.splitlines())
    show = f'(readlink /proc/self/ns/net; echo "${{{LOG_VARIABLE}-unguarded}}") >"$0"'
    offline.run_set_up(["sh", "-c", show, tmp_path / "seen"], timeout=60)
    machine = os.readlink(f"/proc/{os.getppid()}/ns/net")
    assert (tmp_path / "seen").read_text().split() == [machine, "unguarded"]
