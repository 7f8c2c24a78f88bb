"""Keeps a test process and its children from connecting to other machines.

Environment variables disable the libraries' credential lookups and telemetry. ``network_guard.py`` blocks any remaining
connection from Python. With root, the process also enters a network namespace with only a loopback interface, which
blocks native code and other programs.
"""

import contextlib
import ctypes
import ipaddress
import os
import shutil
import socket
import subprocess
import sys
import tempfile

import network_guard

SWITCHES = {
    # botocore, pyarrow and google-auth would ask a cloud's metadata service for credentials.
    "AWS_EC2_METADATA_DISABLED": "true",
    "NO_GCE_CHECK": "true",
    "GRPC_DNS_RESOLVER": "native",  # gRPC's own resolver would ask the name server.
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "LITDATA_DISABLE_VERSION_CHECK": "1",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "SKYPILOT_DISABLE_USAGE_COLLECTION": "1",
    "WANDB_ERROR_REPORTING": "false",
}
_CLONE_NEWNET = 0x40000000

_set_up_variables = None
_machine_namespace = None
"""A descriptor of the network namespace that this process has left, if it has."""


def variables_for_tests(variables):
    """Return ``variables`` with the switches, and without those that lead to a proxy or to a cloud's account."""

    def leads_outside(name):
        is_proxy = name.lower().endswith("_proxy")  # Even one on loopback passes requests on.
        return is_proxy or name.startswith(("AWS_", "AZURE_", "GOOGLE_", "GCE_"))

    return {name: value for name, value in variables.items() if not leads_outside(name)} | SWITCHES


def cut_off(log):
    """Cut this process off. Refusals are appended to the file ``log``. Call this before a library starts threads."""
    global _set_up_variables
    _set_up_variables = dict(os.environ)
    for name in os.environ.keys() - variables_for_tests(os.environ).keys():
        del os.environ[name]
    os.environ.update(SWITCHES)
    if shutil.which("ip") and shutil.which("nsenter"):
        _try_new_namespace()
    os.environ[network_guard.LOG_VARIABLE] = log
    os.environ[network_guard.NAMESPACE_VARIABLE] = network_guard.current_namespace()
    network_guard.install()
    for address in _own_addresses() if has_own_namespace() else ():
        _ip("address", "add", address, "dev", "lo")


def run_main(main):
    """Run the ``main`` of a script that tests without pytest, and return its status. A refusal makes it fail."""
    with tempfile.NamedTemporaryFile("r", prefix="test-network-") as log:
        cut_off(log.name)
        status = main()
        refusals = log.read()
    print(refusals, end="", file=sys.stderr)
    return 1 if refusals else status


def variables_to_pass_on():
    """Return what a rig must add to an environment that it builds from nothing."""
    names = (network_guard.LOG_VARIABLE, network_guard.NAMESPACE_VARIABLE)
    return SWITCHES | {name: os.environ[name] for name in names}


def has_own_namespace():
    return _machine_namespace is not None


@contextlib.contextmanager
def slow_loopback(bytes_per_s):
    """Limit the rate of this process's own loopback. At full speed, a failure hardly ever finds a message in transit."""
    assert has_own_namespace(), "the machine's loopback is not ours to limit"
    limit = ["tbf", "rate", f"{8 * bytes_per_s}bit", "burst", "128kb", "latency", "50ms"]
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", *limit], check=True, timeout=60)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "delete", "dev", "lo", "root"], check=True, timeout=60)


def _try_new_namespace():
    global _machine_namespace
    machine = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET) != 0:  # This needs root.
        os.close(machine)
        return
    _machine_namespace = machine
    _ip("link", "set", "lo", "up")


def _own_addresses():
    """Return the addresses of this machine's name, other than loopback. torchrun's ranks meet there."""
    try:
        found = socket.getaddrinfo(socket.gethostname(), None)
    except OSError:
        return set()
    addresses = {address[0] for *_, address in found}
    return {address for address in addresses if not ipaddress.ip_address(address).is_loopback}


def _ip(*arguments):
    subprocess.run(["ip", *arguments], check=True, timeout=60)


def run_set_up(command, *, timeout):
    """Run a command that installs packages or downloads a model, with the machine's own network and variables."""
    enter = ["nsenter", f"--net=/proc/{os.getpid()}/fd/{_machine_namespace}"] if has_own_namespace() else []
    subprocess.run([*enter, *command], env=_set_up_variables, check=True, timeout=timeout)
