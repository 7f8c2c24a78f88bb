"""Refuses, in a test's Python processes, any address but this machine's and those of the tests' network namespaces.

The refusal comes before the connection. It is also written to the file that ``TEST_NETWORK_LOG`` names, so that the test
fails even if the program hides the error. gRPC and torch's store connect in native code, so their arguments are checked.
Names are looked up in /etc/hosts alone, because a query would itself leave the machine. The exception is a pod of
the tests' Kubernetes cluster, which asks that cluster's name server.

``scripts/test`` links this module into each environment, where a ``.pth`` file calls ``install()``. It therefore needs only the
standard library, and imports little until the process imports ``socket``.
"""

import errno
import os
import sys

LOG_VARIABLE = "TEST_NETWORK_LOG"
NAMESPACE_VARIABLE = "TEST_NETWORK_NAMESPACE"
"""Names the network namespace in which the test itself runs. Any other one has been made by the test."""
NAME_SERVER_VARIABLE = "TEST_NETWORK_NAME_SERVER"
"""Says that /etc/resolv.conf is the test's, and names a server that forwards no query."""
_TEST_HOSTS = "10.0.0.0/8"
"""The tests give these addresses to the hosts in their namespaces."""
_ROUTE_PROBE = ("192.0.2.1", 9)
"""The product connects a datagram socket to this reserved address to learn its default route. That sends nothing."""

# A fork keeps these, whatever variables it is given.
_log = None
_home_namespace = None


def allows_address(address, *, in_test_namespace=False, is_own=False):
    """Return whether a process may send to a numeric address.

    Args:
        address: an IPv4 or IPv6 address.
        in_test_namespace: the process is in a namespace that the test has made.
        is_own: one of the process's interfaces has the address, so the traffic takes the loopback interface.
    """
    import ipaddress

    parsed = ipaddress.ip_address(address)
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    if parsed.is_loopback or parsed.is_unspecified:
        return True
    if parsed.is_multicast or parsed.is_reserved:  # A socket can be bound to these too.
        return False
    return is_own or (in_test_namespace and parsed in ipaddress.ip_network(_TEST_HOSTS))


def is_route_probe(address, *, is_datagram):
    """Return whether a ``connect`` only asks the kernel for the default route."""
    return is_datagram and address == _ROUTE_PROBE


def allows_unknown_name(name):
    """Return whether a process may look up a name that /etc/hosts lacks. The lookup fails in either case.

    Tests use ``.invalid`` for a name that must not exist, and single words for hosts that they make up.
    """
    name = name.lower().removesuffix(".")
    return "." not in name or name.endswith(".invalid")


def allows_name_server(servers, *, in_test_namespace):
    """Return whether a process may look names up at ``servers``, the addresses in its /etc/resolv.conf."""
    import ipaddress

    if not (in_test_namespace and servers):
        return False
    return all(ipaddress.ip_address(server) in ipaddress.ip_network(_TEST_HOSTS) for server in servers)


def hosts_of_target(target):
    """Return the hosts that a gRPC channel to ``target`` would connect to."""
    scheme, _, rest = target.partition(":")
    if scheme in ("unix", "unix-abstract"):
        return []
    if scheme in ("ipv4", "ipv6"):
        addresses = rest.split(",")
    elif scheme == "dns":
        addresses = [part for part in rest.split("/") if part]  # A name server may precede the name.
    else:
        addresses = [target]
    return [_without_port(address) for address in addresses]


def _without_port(address):
    if address.startswith("["):
        return address[1:].partition("]")[0]
    return address.partition(":")[0] if address.count(":") == 1 else address


def current_namespace():
    try:
        return os.readlink("/proc/thread-self/ns/net")
    except OSError:  # A simulated host may have no /proc of its own.
        return None


def _is_own(family, address):
    import _socket

    probe = None
    try:
        probe = _socket.socket(family, _socket.SOCK_DGRAM)
        probe.bind((address, 0))
    except OSError:
        return False
    finally:
        if probe:
            probe.close()
    return True


def _allows(family, address):
    if allows_address(address):
        return True
    in_test_namespace = current_namespace() != _home_namespace
    return allows_address(address, in_test_namespace=in_test_namespace, is_own=_is_own(family, address))


def _refuse(host):
    import traceback

    message = f"a test may not address {host}"
    command = " ".join(sys.orig_argv)[:300]
    stack = "".join(traceback.format_stack(limit=16)[:-2])
    try:
        descriptor = os.open(_log, os.O_WRONLY | os.O_APPEND)
    except OSError:  # The process has outlived the tests, or a simulated host does not see the file.
        pass
    else:
        os.write(descriptor, f"{message}, as process {os.getpid()} did: {command}\n{stack}\n".encode())
        os.close(descriptor)
    raise OSError(errno.ENETUNREACH, message)


def _look_up(host):
    """Return the families and addresses of a host, which may be none. Refuse a name that needs a name server."""
    import _socket

    if isinstance(host, bytes | bytearray):
        host = host.decode(errors="replace")
    if host == "<broadcast>":
        host = "255.255.255.255"
    if not host or not isinstance(host, str):
        return []
    try:
        found = _socket.getaddrinfo(host, None, 0, _socket.SOCK_STREAM)
    except _socket.gaierror:
        if not allows_unknown_name(host):
            _refuse(host)
        return []
    except ValueError:  # This is no name at all, as the guarded call will say.
        return []
    return [(family, address[0]) for family, _, _, _, address in found]


def _check_host(host):
    if not all(_allows(family, address) for family, address in _look_up(host)):
        _refuse(host)


def _check_first(owner, name, check):
    """Make a function of ``owner`` pass its arguments to ``check`` before it does anything."""
    import functools

    stock = getattr(owner, name)

    @functools.wraps(stock)
    def checked(*arguments, **keywords):
        check(*arguments, **keywords)
        return stock(*arguments, **keywords)

    setattr(owner, name, checked)


def _has_test_name_server():
    if NAME_SERVER_VARIABLE not in os.environ:
        return False
    with open("/etc/resolv.conf") as file:
        servers = [line.split()[1] for line in file if line.startswith("nameserver")]
    return allows_name_server(servers, in_test_namespace=current_namespace() != _home_namespace)


def _guard_sockets(socket):
    import ctypes

    if not _has_test_name_server():
        # This holds for every library in the process. torch's store, for one, looks up the name of each peer.
        ctypes.CDLL(None)["__nss_configure_lookup"](b"hosts", b"files")

    def check_address(connection, address):
        if connection.family in (socket.AF_INET, socket.AF_INET6) and isinstance(address, tuple) and address:
            _check_host(address[0])

    def check_connect(connection, address):
        if not is_route_probe(address, is_datagram=connection.type == socket.SOCK_DGRAM):
            check_address(connection, address)

    def check_sendto(connection, *arguments):
        check_address(connection, arguments[-1])

    def check_sendmsg(connection, buffers, ancillary=(), flags=0, address=None):
        check_address(connection, address)

    def check_name(host, *arguments, **keywords):
        _look_up(host)

    _check_first(socket.socket, "connect", check_connect)
    _check_first(socket.socket, "connect_ex", check_connect)
    _check_first(socket.socket, "sendto", check_sendto)
    _check_first(socket.socket, "sendmsg", check_sendmsg)
    for name in ("getaddrinfo", "gethostbyname", "gethostbyname_ex"):
        _check_first(socket, name, check_name)


def _guard_channels(grpc):
    def check_target(target, *arguments, **keywords):
        for host in hosts_of_target(target):
            _check_host(host)

    _check_first(grpc, "insecure_channel", check_target)
    _check_first(grpc, "secure_channel", check_target)


def _guard_stores(distributed):
    def check_store(store, host_name=None, *arguments, **keywords):
        _check_host(host_name)

    _check_first(distributed.TCPStore, "__init__", check_store)


_GUARDS = {
    "socket": _guard_sockets,
    "grpc": _guard_channels,
    "grpc.aio": _guard_channels,
    "torch.distributed": _guard_stores,
}


class _Finder:
    """An import hook that guards each module of ``_GUARDS`` as soon as it has been executed."""

    def find_spec(self, name, path=None, target=None):
        if name not in _GUARDS:
            return None
        from importlib.machinery import PathFinder

        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_guard(module):
            execute(module)
            _GUARDS[name](module)

        spec.loader.exec_module = execute_and_guard
        return spec


def install():
    """Guard this process and its forks, as the two variables say."""
    global _log, _home_namespace
    _log = os.environ[LOG_VARIABLE]
    _home_namespace = os.environ[NAMESPACE_VARIABLE]
    if any(isinstance(finder, _Finder) for finder in sys.meta_path):
        return
    sys.meta_path.insert(0, _Finder())
    for name, guard in _GUARDS.items():
        if name in sys.modules:
            guard(sys.modules[name])
