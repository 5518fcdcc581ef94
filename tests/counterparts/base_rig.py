"""Base images, Debian's docker-registry and a Debian repository, all on loopback."""

from __future__ import annotations

import base64
import datetime as dt
import functools
import hashlib
import json
import platform
import re
import subprocess
import tempfile
import threading
import time
import uuid
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.counterparts.index_rig import make_wheel
from tests.counterparts.install import install
from tests.ports import hold_ports
from tests.support.processes import answers
from tests.waiting import until

LOGIN = ("tester", "registry-password")
_BCRYPT = "$2b$04$oHgsH0Ra2bTaEw7/R1sAHu3LWttomRfsyHYUdXzHoeYiVvF1.nrM6"
"""The bcrypt hash of the password in ``LOGIN``."""
_POSTINST = """#!/bin/sh
set -e
useradd --system greeter
install -d -o greeter -g greeter -m 2750 /var/lib/greeter
chmod 4755 /usr/bin/greet
"""
"""Does what real packages do and an unprivileged user cannot: it adds a user, changes owners and sets set-ID bits."""


def debian_base():
    """Return an OCI layout of Debian 13 with apt and Python 3.13, but without pip. It sets the variable GREETING."""
    return str(install("base_images") / "debian")


def busybox_base():
    """Return an OCI layout with only a static BusyBox. It sets the variable GREETING."""
    return str(install("base_images") / "busybox")


def write_base_packages(directory):
    """Fill an index, and return a command that installs version 1.0 of ``kept`` and ``replaced`` in a base."""
    for name in ("kept", "replaced"):
        make_wheel(directory, name, "2.0")
    wheel = make_wheel(
        directory, "tool", "1.0", requires=["kept", "replaced>1; python_version == '3.13'"], scripts="tool = tool:main"
    )
    wheel.rename(directory / f"tool-1.0-cp313-cp313-manylinux_2_41_{platform.machine()}.whl")
    return r"""mkdir -p /usr/local/lib/python3.13/dist-packages; cd /usr/local/lib/python3.13/dist-packages
    for name in kept replaced; do
        info=$name-1.0.dist-info; mkdir $info $name; touch $name/__init__.py
        printf 'Metadata-Version: 2.1\nName: %s\nVersion: 1.0\n' $name >$info/METADATA
        printf '%s,,\n' $name/__init__.py $info/METADATA $info/RECORD >$info/RECORD
    done"""


def add_msgspec_wheel(directory):
    """Add msgspec for the Python of ``debian_base`` to a package index. Functions and contexts in that base need it."""
    files = (install("base_images") / "python/msgspec").glob("*.*")
    make_wheel(directory, "msgspec", "99.0", {f"msgspec/{path.name}": path.read_bytes() for path in files})


@contextmanager
def _serve(handler):
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@dataclass
class AptRepository:
    host: str

    @property
    def setup(self):
        """A shell command that makes this repository apt's only source."""
        return f"echo 'deb [trusted=yes] http://{self.host}/ ./' > /etc/apt/sources.list"


@contextmanager
def apt_repository(provides=""):
    """Serve the package ``greeter``, whose program ``greet`` prints "hello from greeter"."""
    control = "Package: greeter\nVersion: 1.0\nArchitecture: all\nMaintainer: Blixard tests\nDescription: greets\n"
    if provides:
        control += f"Provides: {provides}\n"
    files = {
        "DEBIAN/control": control,
        "DEBIAN/postinst": _POSTINST,
        "etc/greeter": "read-only, like the files of sudo\n",
        "usr/bin/greet": "#!/bin/sh\necho hello from greeter\n",
    }
    with tempfile.TemporaryDirectory(prefix="apt-") as place:
        for name, text in files.items():
            path = Path(place, "tree", name)
            path.parent.mkdir(0o755, parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o440 if name.startswith("etc/") else 0o755)
        build = ["dpkg-deb", "--root-owner-group", "--build", "tree", "greeter.deb"]
        subprocess.run(build, cwd=place, check=True, stdout=subprocess.DEVNULL)
        data = Path(place, "greeter.deb").read_bytes()
        location = f"Filename: greeter.deb\nSize: {len(data)}\nSHA256: {hashlib.sha256(data).hexdigest()}\n"
        Path(place, "Packages").write_text(control + location)
        with _serve(functools.partial(SimpleHTTPRequestHandler, directory=place)) as host:
            yield AptRepository(host)


def _token_service(certificate_file):
    """Return a handler that lets ``LOGIN`` do everything, and everybody else pull from ``public/``."""
    key, now, day = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC), dt.timedelta(days=1)
    name = x509.Name.from_rfc4514_string("CN=tokens")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    certificate = builder.sign(key, hashes.SHA256())
    certificate_file.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    chain = {"x5c": [base64.b64encode(certificate.public_bytes(serialization.Encoding.DER)).decode()]}

    class TokenHandler(BaseHTTPRequestHandler):
        def do_GET(self):
            is_known = self.headers["Authorization"] == f"Basic {base64.b64encode(':'.join(LOGIN).encode()).decode()}"
            scopes = [scope.split(":") for scope in parse_qs(urlsplit(self.path).query).get("scope", [])]
            access = [
                {"type": kind, "name": repository, "actions": actions.split(",") if is_known else ["pull"]}
                for kind, repository, actions in scopes
                if is_known or repository.startswith("public/")
            ]
            at = int(time.time())
            claims = {"iss": "tokens", "aud": "registry", "nbf": at - 5, "exp": at + 300, "jti": str(uuid.uuid4())}
            token = jwt.encode({**claims, "access": access}, jwt.Key.load(key, "ES256"), "ES256", chain)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"token": token}).encode())

    return TokenHandler


def skopeo_copy(*arguments):
    subprocess.run(["skopeo", "--insecure-policy", "copy", "--quiet", *arguments], check=True)


@dataclass
class Registries:
    """Two registries with the same content, as ``HOST:PORT``. A pull from ``tokens`` needs ``token_service`` too."""

    basic: str
    tokens: str
    token_service: str
    access_log: Path

    def count_downloads(self):
        """Return how many manifests and blobs Blixard has downloaded."""
        return len(re.findall(r'"GET /v2/\S+ HTTP/1.1" 20[06] .*aiohttp', self.access_log.read_text()))

    def push(self, layout, name, *options):
        """Push ``PATH[:TAG]`` as ``REPOSITORY:TAG``. ``options`` are passed to skopeo."""
        login = ("--dest-tls-verify=false", "--dest-creds", ":".join(LOGIN))
        skopeo_copy(*login, *options, f"oci:{layout}", f"docker://{self.basic}/{name}")


@contextmanager
def registries(tls=None):
    """``tls`` maps ``certificate`` and ``key`` to the paths of their files."""
    with hold_ports() as port, tempfile.TemporaryDirectory(prefix="registry-") as place, ExitStack() as stack:
        directory = Path(place)
        (directory / "passwords").write_text(f"{LOGIN[0]}:{_BCRYPT}\n")
        service = stack.enter_context(_serve(_token_service(directory / "token.pem")))
        token = {"realm": f"http://{service}/", "service": "registry", "issuer": "tokens"}
        methods = (
            {"htpasswd": {"realm": "tests", "path": f"{place}/passwords"}},
            {"token": {**token, "rootcertbundle": f"{place}/token.pem"}},
        )
        access_log = stack.enter_context((directory / "access.log").open("a"))
        for own, auth in enumerate(methods, port):
            storage = {"filesystem": {"rootdirectory": f"{place}/store"}}
            log = {"level": "error"}
            config = {
                "version": 0.1,
                "log": log,
                "storage": storage,
                "http": {"addr": f"127.0.0.1:{own}", "tls": tls or {}},
                "auth": auth,
            }
            (directory / f"{own}.yml").write_text(json.dumps(config))
            process = stack.enter_context(
                subprocess.Popen(["docker-registry", "serve", directory / f"{own}.yml"], stdout=access_log)
            )
            stack.callback(process.terminate)
            until(functools.partial(answers, own), "the registry listens")
        yield Registries(f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}", service, Path(access_log.name))
