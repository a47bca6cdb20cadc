"""HTTPS with generated and given certificates, as real clients see it."""

import shutil
import socket
import ssl
import subprocess
import sys
from datetime import timedelta

import pytest
import trio
from cryptography import x509

from exo_cli.api import UsageError
from exo_serve import tls
from exo_serve.auth import AccessPolicy
from exo_serve.tls import GeneratedCertificates, UserCertificate
from tests.serve.client import CHAT_PATH, MESSAGES, Connection, ServerHandle
from tests.support.fake_rpc_server import reply_with_chat

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="not run: needs a second loopback address")
CLIENTS = {
    "CURL_CA_BUNDLE": ["curl", "-sS", "--fail", "-H", "x-api-key: k", "URL/api/version"],
    "NODE_EXTRA_CA_CERTS": [
        "node", "-e", "fetch('URL/api/version', {headers: {'x-api-key': 'k'}}).then(r => r.text()).then(console.log)"
    ],
    "SSL_CERT_FILE": [
        sys.executable,
        "-c",
        "import openai; client = openai.OpenAI(base_url='URL/v1', api_key='k', max_retries=0); "
        "print(*client.completions.create(model='m', prompt='hi', stream=True))",
    ],
}  # fmt: skip


@pytest.fixture
def certificates(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "Desk.example")
    return GeneratedCertificates(tmp_path, "0.0.0.0")


@pytest.fixture
async def api(context, certificates, nursery):
    context.access_policy, context.create_tls_context = AccessPolicy(["k"]), certificates.create_context
    return await ServerHandle.start(context, nursery)


def trust(bundle):
    context = ssl.create_default_context(cafile=bundle)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


async def is_trusted(api, context, name):
    async with api.connect() as client:
        try:
            await trio.SSLStream(client.stream, context, server_hostname=name).do_handshake()
        except trio.BrokenResourceError:
            return False
        return True


@pytest.mark.long
@pytest.mark.parametrize("variable", CLIENTS)
async def test_client_connects_only_with_the_printed_variable(node, api, certificates, variable):
    program, *arguments = CLIENTS[variable]
    if not shutil.which(program):
        pytest.skip(f"not run: needs {program}")
    node(chat=reply_with_chat("exo_version"))
    assert any(f"{variable}={certificates.bundle} " in hint for hint in certificates.build_hints())
    trusting = {variable: str(certificates.bundle)}
    for host, environment in (("127.0.0.1", trusting), ("localhost", trusting), ("localhost", {})):
        argv = [shutil.which(program), *(word.replace("URL", f"https://{host}:{api.port}") for word in arguments)]
        result = await trio.run_process(
            argv, env=environment, capture_stdout=True, stderr=subprocess.STDOUT, check=False
        )
        assert (b"exo_version" in result.stdout) == bool(environment), result.stdout


def test_no_hint_exports_a_variable_that_replaces_the_authorities(certificates):
    exported = [hint.partition("=")[0] for hint in certificates.build_hints() if hint.startswith("export")]
    assert exported == ["export NODE_EXTRA_CA_CERTS"]


@pytest.mark.long
async def test_long_response_and_early_error_arrive_over_tls(node, api, certificates):
    node(chat=reply_with_chat("x" * (8 << 20)))  # This exceeds the socket buffers.
    async with api.connect() as plain:
        client = Connection(trio.SSLStream(plain.stream, trust(certificates.bundle), server_hostname="desk"))
        await client.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES}, x_api_key="k")
        assert len((await client.read_response()).body["choices"][0]["message"]["content"]) == 8 << 20
        await client.send("POST", CHAT_PATH, b"x" * (1 << 20))
        assert (await client.read_response()).status == 401


async def test_new_name_is_covered_and_old_copies_stay_valid(api, certificates, tmp_path, monkeypatch):
    old_copy = trust(certificates.bundle)
    for name in ("desk", "desk.local", "Desk.example", "127.0.0.1"):
        assert await is_trusted(api, old_copy, name), name
    monkeypatch.setattr(socket, "gethostname", lambda: "attic")
    assert not await is_trusted(api, old_copy, "attic")
    assert await is_trusted(api, trust(certificates.bundle), "attic")
    GeneratedCertificates(tmp_path, "0.0.0.0")  # As after a restart.
    assert await is_trusted(api, old_copy, "localhost")
    assert not await is_trusted(api, trust(certificates.bundle), "bank.example")


def test_new_address_gets_a_certificate_that_can_sign_no_other(certificates, tmp_path):
    certificates.create_context("192.0.2.7")
    assert b"PRIVATE" not in certificates.bundle.read_bytes()
    names = []
    for certificate in x509.load_pem_x509_certificates(certificates.bundle.read_bytes()):
        assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        [name] = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names.append(str(name.value))
    assert "192.0.2.7" in names
    assert {file.stat().st_mode & 0o777 for file in (tmp_path / "tls").iterdir()} == {0o600}


async def test_expired_certificate_is_replaced(api, certificates, tmp_path):
    path = tmp_path / "tls" / "desk.pem"
    issued_at = x509.load_pem_x509_certificate(path.read_bytes()).not_valid_before_utc
    path.write_bytes(tls._generate("desk", issued_at - timedelta(days=900)))
    await is_trusted(api, trust(certificates.bundle), "desk")
    assert await is_trusted(api, trust(certificates.bundle), "desk")


@linux_only
async def test_plain_http_is_answered_only_at_the_clients_own_address(api):
    assert (await api.request("GET", "/", x_api_key="k")).status == 200
    async with await trio.open_tcp_stream("127.0.0.1", api.port, local_address="127.0.0.2") as stream:
        await Connection(stream).request("GET", "/", x_api_key="k")
        assert b"HTTP" not in await stream.receive_some()


def test_unusable_certificate_is_one_error(tmp_path):
    with pytest.raises(UsageError, match="No such file"):
        UserCertificate(tmp_path / "missing").create_context()
    (tmp_path / "text").write_text("text")
    with pytest.raises(UsageError, match="expected a PEM certificate and its unencrypted key"):
        UserCertificate(tmp_path / "text", tmp_path / "text").create_context()
