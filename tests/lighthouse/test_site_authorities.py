"""The clients for Kubernetes and etcd accept the authorities that kubectl and etcdctl accept, and no others."""

import contextlib
import datetime
import http.server
import ipaddress
import ssl
import threading
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lighthouse.common.kubernetes import ACCOUNT_VARIABLE, KubernetesApi
from lighthouse.server.kv_store import Etcd

PEM = serialization.Encoding.PEM


class Issued(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def issue(name, issuer=None, *, address="", lacks="", days=1):
    """Return an authority, or with ``address`` a server's certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    signer = issuer.key if issuer else key
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - datetime.timedelta(days=2),
        now + datetime.timedelta(days=days),
    ).add_extension(x509.BasicConstraints(ca=not address, path_length=None), True)
    if address:
        names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
        builder = builder.add_extension(names, False)
    elif lacks != "key usage":
        builder = builder.add_extension(x509.KeyUsage(True, *[False] * 4, True, *[False] * 3), True)
    if lacks != "key identifiers":
        builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False
        )
    return Issued(builder.sign(signer, hashes.SHA256()), key)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    do_POST = do_GET


@contextlib.contextmanager
def serving(folder, issued):
    key = issued.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "server.pem").write_bytes(issued.certificate.public_bytes(PEM) + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem")
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@pytest.fixture(params=["kubernetes", "etcd"])
def is_answered(request, tmp_path, monkeypatch):
    def call(trusted, presented):
        (tmp_path / "ca.crt").write_bytes(trusted.certificate.public_bytes(PEM))
        for name in ("namespace", "token"):
            (tmp_path / name).write_text(name)
        monkeypatch.setenv("ETCDCTL_CACERT", str(tmp_path / "ca.crt"))
        monkeypatch.setenv(ACCOUNT_VARIABLE, str(tmp_path))
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        with serving(tmp_path, presented) as port:
            monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(port))
            if request.param == "kubernetes":
                return KubernetesApi().call("GET", "/version") == (200, {})
            return Etcd([f"127.0.0.1:{port}"], "demo", tls=True).get("key") == ("", "")

    return call


@pytest.mark.parametrize("lacks", ["key identifiers", "key usage"])
def test_the_authorities_of_older_eks_and_microk8s_clusters_are_accepted(is_answered, lacks):
    authority = issue("cluster", lacks=lacks)
    assert is_answered(authority, issue("server", authority, address="127.0.0.1", lacks=lacks))


def test_an_intermediate_authority_is_accepted_without_its_root(is_answered):
    authority = issue("cluster", issue("company"))
    assert is_answered(authority, issue("server", authority, address="127.0.0.1"))


@pytest.mark.parametrize("fault", ["signer", "name", "date"])
def test_the_chain_the_name_and_the_date_are_still_checked(is_answered, fault):
    trusted, namesake = (issue("cluster", lacks="key identifiers") for _ in range(2))
    presented = issue(
        "server",
        namesake if fault == "signer" else trusted,
        address="127.0.0.2" if fault == "name" else "127.0.0.1",
        lacks="key identifiers",
        days=-1 if fault == "date" else 1,
    )
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        is_answered(trusted, presented)
