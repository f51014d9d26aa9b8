"""Tests which CAs the client trusts, and that handshakes do not wait for each other."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx2
import pytest
import truststore
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from servers import Servers

from dist_agent import Client, NotHappened


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Path]]:
    """Yields the address of a fake node with HTTPS, and the path of its self-signed certificate."""
    for variable in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(variable, raising=False)
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=n1")
    now, day = datetime.now(UTC), timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    pem, certificate, key_file = serialization.Encoding.PEM, tmp_path / "n1.pem", tmp_path / "n1.key"
    certificate.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    key_file.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key_file)
    with Servers([{"answer": 7}], [1, 2], context) as servers:
        yield servers.addresses[0].replace("http://127.0.0.1", "https://localhost"), certificate


def test_the_ca_of_ssl_cert_file_is_trusted(node: tuple[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    address, certificate = node
    with Client(address) as client, pytest.raises(NotHappened, match="CERTIFICATE_VERIFY_FAILED"):
        client.agent("q", "m", "k").query("get")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with Client(address) as client:
        assert client.agent("q", "m", "k").query("get") == 7


def test_a_hung_handshake_delays_no_other_one(node: tuple[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    address, certificate = node

    def as_on_a_mac(**_: object) -> ssl.SSLContext:
        context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(certificate)
        return context

    monkeypatch.setattr(httpx2, "create_ssl_context", as_on_a_mac)
    with socket.create_server(("127.0.0.1", 0)) as hung, Client(address) as client, ThreadPoolExecutor() as threads:
        has_ended = threading.Event()

        def shake_hands() -> None:
            try:
                with socket.create_connection(hung.getsockname(), timeout=10) as connection:
                    client._tls.context().wrap_socket(connection, server_hostname="localhost")
            finally:
                has_ended.set()

        threads.submit(shake_hands)
        with hung.accept()[0] as accepted:
            accepted.recv(1)
            assert client.agent("q", "m", "k").query("get") == 7
            assert not has_ended.is_set()
