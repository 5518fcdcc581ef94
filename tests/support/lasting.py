"""One open connection for each route whose response can last, on every port of a server."""

import contextlib
import errno
import json
import re
import select
import socket
import ssl
from urllib.parse import urlsplit

import httpx

from blixard import Sandbox
from blixard.domain.job_io.standard_input import READ_AHEAD_BYTES
from blixard.domain.rules.limits import MIB
from blixard.protocol import routes
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.protocol.workers import LINK_PROTOCOL
from blixard.server.e2b.frames import STREAM_TYPE, encode_frame
from tests.support.e2b_port import E2bPort
from tests.support.path_keys import find_key
from tests.support.sandboxes import PAGE, start_page
from tests.unit.server.api.harness import OFFER, SPEC
from tests.waiting import PATIENCE, until

LEASE = "180s"
"""A sync waits for at most a third of the lease."""
WAIT = 60
LARGE = 4 * MIB
"""More than a connection's buffers hold, so that a download lasts while it is not read."""
MAKE_FILE = f"truncate -s {4 * LARGE} large"
"""A file is sent in large parts, and the write buffer accepts a whole part."""
WEBSOCKET = {"Connection": "Upgrade", "Upgrade": "websocket"}


class Connection:
    """A request on its own socket, whose response is not read."""

    def __init__(self, url, tls, method, path, headers, body=b""):
        parts = urlsplit(url)
        self.socket = socket.socket()
        self.socket.settimeout(PATIENCE)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)  # The server's buffer grows with this.
        self.socket.connect((parts.hostname, parts.port))
        if parts.scheme == "https":
            self.socket = tls.wrap_socket(self.socket, server_hostname=parts.hostname)
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        headers = {"Host": parts.netloc, "Content-Type": routes.JSON, "Content-Length": len(body), **headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self.socket.sendall(f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        self.received = b""

    def read_until(self, pattern):
        while not re.search(pattern, self.received):
            data = self.socket.recv(1000)
            assert data, self.received
            self.received += data
            assert not re.match(rb"HTTP/1.1 (4..|50[0-3]) .*}", self.received, re.DOTALL), self.received
        return self

    def start(self):
        return self.read_until(rb"^HTTP/1.1 (200|101) ")

    def check_interrupted(self, reason):
        """Wait for the error or, if the response has started, for the reset. No ordinary end causes either."""
        if not self.received:
            self.read_until(rb"(?s)^HTTP/1.1 .*}")
            assert f"the request was interrupted: {reason}".encode() in self.received
            return
        poll = select.poll()
        poll.register(self.socket, select.POLLERR)
        assert poll.poll(PATIENCE * 1000), self.received
        assert self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET


class ToolCall(Connection):
    """A tool calls the API with the same token, so it may fail before the server closes its connection."""

    def check_interrupted(self, reason):
        with contextlib.suppress(ConnectionResetError):
            self.read_until(re.escape(reason.encode()))


class Trials:
    """Each ``try_`` method opens a connection with a token, or with a credential that is derived from it."""

    def __init__(self, client, url, e2b_url, secret, ca_file, stack):
        self.url, self.e2b_url = url, e2b_url
        self.tls = ssl.create_default_context(cafile=ca_file)
        self.bearer = {"Authorization": f"Bearer {secret}"}
        self.http = stack.enter_context(
            httpx.Client(base_url=url, verify=self.tls, headers=self.bearer, timeout=PATIENCE, trust_env=False)
        )
        self.box = Sandbox.create(client=client)
        self.box.commands.run(f"mkfifo go; {MAKE_FILE}", check=True)
        start_page(self.box)
        self._store_jobs(client)
        self.link = urlsplit(self.post(f"/sandboxes/{self.box.id}/ports/8000", {})["url"])
        login = self.http.post("/ui/login", data={"token": secret}, headers={"Sec-Fetch-Site": "same-origin"})
        self.cookie = {"Cookie": login.headers["set-cookie"].partition(";")[0]}
        self.path_key = find_key(login)
        self.e2b = E2bPort(e2b_url, None)
        stack.enter_context(self.e2b.http)
        self.inside = self.e2b.create(self.bearer, timeout=3600)
        self.e2b.http.post("/files?path=page.py", headers=self.inside, files={"file": PAGE}).raise_for_status()
        self.e2b.run(self.inside, MAKE_FILE)

    def _store_jobs(self, client):
        loud = {"payload": {"kind": "command", "argv": ["seq", str(LARGE // 6)]}}
        self.post("/jobs", {"spec": SPEC | loud, "jobs": [{"id": "loud"}]})
        held = SPEC | {"queue": "held", "requirements": {"labels": {"absent": "yes"}}}
        self.post("/jobs", {"spec": held | {"stdin": True}, "jobs": [{"id": "held"}]})
        self.batch = self.post("/batches", {"name": "map", "identity": "a" * 64, "total": 4000})["id"]
        wide = held | {"tags": [letter * 100 for letter in "abcdefgh"]}
        for first in range(0, 4000, 1000):  # Each job adds a kilobyte to the export.
            self.post("/jobs", {"spec": wide, "jobs": [{}] * 1000, "batch": self.batch, "first_index": first})
        self.digest = client.put_blob(bytes(LARGE))
        self.post("/workers", {"name": "raw", "offer": OFFER, "session": "raw"})
        until(lambda: client.job("loud").state == "completed")

    def post(self, path, body):
        response = self.http.post(routes.PREFIX + path, json=body)
        assert response.is_success, response.text
        return response.json()

    def api(self, method, path, body=b"", **headers):
        return Connection(self.url, self.tls, method, routes.PREFIX + path, self.bearer | headers, body)

    def page(self, path):
        return Connection(self.url, self.tls, "GET", f"/ui/{self.path_key}{path}", self.cookie).start()

    def through_link(self, path, **headers):
        headers |= {"Host": self.link.netloc}
        return Connection(self.url, self.tls, "GET", f"{path}?{self.link.query}", headers).start()

    def in_e2b(self, method, path, body=b"", **headers):
        return Connection(self.e2b_url, self.tls, method, path, self.inside | headers, body)

    def e2b_call(self, path, message):
        return self.in_e2b("POST", path, encode_frame(message), **{"Content-Type": STREAM_TYPE}).start()

    def start_e2b_command(self, script):
        return self.e2b_call("/process.Process/Start", {"process": {"cmd": "/bin/sh", "args": ["-c", script]}})

    def call_tool(self, project, **meta):
        params = {"_meta": meta, "name": "run_command", "arguments": {"command": "echo on; sleep 3600"}}
        hello = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": {"protocolVersion": "2025-11-25"}}
        session = self.http.post(f"/mcp?project={project}", json=hello).headers["mcp-session-id"]
        message = {"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": params}
        headers = self.bearer | {"Mcp-Session-Id": session}
        return ToolCall(self.url, self.tls, "POST", f"/mcp?project={project}", headers, message)

    # Long polls and uploads come first, so that the server has admitted them when the last stream has started.

    def try_wait(self):
        return self.api("POST", "/jobs/wait", {"ids": ["held"], "wait": WAIT})

    def try_logs(self):
        return self.api("GET", f"/jobs/held/logs?wait={WAIT}")

    def try_stream(self):
        return self.api("GET", f"/jobs/held/stream?wait={WAIT}")

    def try_published(self):
        return self.api("GET", f"/jobs/held/published?key=status&wait={WAIT}")

    def try_input(self):
        return self.api("POST", "/jobs/held/input", {"offset": READ_AHEAD_BYTES, "wait": WAIT})

    def try_batch_results(self):
        return self.api("GET", f"/batches/{self.batch}/results?wait={WAIT}")

    def try_read_topic(self):
        return self.api("POST", "/topics/read", {"kind": "events", "topic": "quiet", "wait": WAIT})

    def try_sync(self):
        return self.api("POST", "/workers/raw/sync", {"session": "raw", "number": 1, "wait": WAIT})

    def try_start_program(self):
        body = {"id": "waited", "argv": ["sleep", "3600"], "wait": WAIT}
        return self.api("POST", f"/sandboxes/{self.box.id}/programs", body)

    def try_program_output(self):
        self.post(f"/sandboxes/{self.box.id}/programs", {"id": "silent", "argv": ["sleep", "3600"]})
        return self.api("GET", f"/sandboxes/{self.box.id}/programs/silent?wait={WAIT}")

    def try_run_cell(self):
        body = {"id": "cell", "code": "import time; time.sleep(3600)", "wait": WAIT}
        return self.api("POST", f"/sandboxes/{self.box.id}/cells", body)

    def try_put_blob(self):
        return self.api("PUT", f"/blobs/{'0' * 64}", b"start", **{"Content-Length": 100})

    def try_put_blobs(self):
        return self.api("POST", "/blobs", b"start", **{"Content-Length": 100})

    def try_mcp_upload(self):
        return Connection(self.url, self.tls, "POST", "/mcp", self.bearer | {"Content-Length": 100}, b"{")

    def try_mcp_call(self):
        return self.call_tool("quiet")

    def try_e2b_upload(self):
        headers = {"Content-Type": routes.BLOB, "Content-Length": 100}
        return self.in_e2b("POST", "/files?path=partial", b"start", **headers)

    def try_e2b_control(self):
        return Connection(self.e2b_url, self.tls, "POST", "/sandboxes", self.bearer | {"Content-Length": 100}, b"{")

    def try_e2b_template_upload(self):
        self.e2b.http.post("/v3/templates", headers=self.bearer, json={"name": "own"}).raise_for_status()
        url = self.e2b.http.get("/templates/own/files/abc", headers=self.bearer).json()["url"]
        return Connection(self.e2b_url, self.tls, "PUT", urlsplit(url).path, {"Content-Length": 100}, b"start")

    def try_event_stream(self):
        return self.api("GET", "/events?follow=true").start()

    def try_stream_events(self):
        return self.api("GET", "/jobs/held/stream", Accept="text/event-stream").start()

    def try_get_blob(self):
        return self.api("GET", f"/blobs/{self.digest}").start()

    def try_connect_sandbox_port(self):
        path = f"/sandboxes/{self.box.id}/ports/8000/connection"
        return self.api("POST", path, **{"Content-Length": 100}).start()

    def try_link_page(self):
        return self.through_link("/stream")

    def try_link_websocket(self):
        return self.through_link("/", **WEBSOCKET)

    def try_mcp_progress(self):
        return self.call_tool("loud", progressToken=1).start()

    def try_live_page(self):
        return self.page("live?view=jobs")

    def try_export(self):
        return self.page("jobs/all/export")

    def try_log_download(self):
        return self.page("jobs/loud/log/download")

    def try_blob_download(self):
        return self.page(f"blobs/{self.digest}")

    def try_file_download(self):
        return self.page(f"sandboxes/{self.box.id}/file?path=large")

    def try_e2b_start(self):
        started = self.start_e2b_command("exec python3 page.py 8000").read_until(rb'(?s)"pid":\d+.*"stdout"')
        self.pid = int(re.search(rb'"pid":(\d+)', started.received)[1])
        return started

    def try_e2b_connect(self):
        return self.e2b_call("/process.Process/Connect", {"process": {"pid": self.pid}})

    def try_e2b_port(self):
        return self.in_e2b("GET", "/", **WEBSOCKET, **{"E2b-Sandbox-Port": 8000}).start()

    def try_e2b_watch(self):
        return self.e2b_call("/filesystem.Filesystem/WatchDir", {"path": "."})

    def try_e2b_download(self):
        return self.in_e2b("GET", "/files?path=large").start()

    def try_e2b_execute(self):
        return self.in_e2b("POST", "/execute", {"code": "import time; time.sleep(3600)"}).start()

    def try_worker_link(self):  # This is last, because the server closes a silent link.
        return self.api("GET", "/workers/raw/link", Connection="Upgrade", Upgrade=LINK_PROTOCOL).start()


TRIALS = {name.removeprefix("try_"): trial for name, trial in vars(Trials).items() if name.startswith("try_")}


def check_revocation(client, url, e2b_url, ca_file=None, trials=TRIALS):
    """Open every kind of connection to ``url``, revoke their token through ``client``, and see them all end."""
    leaked, kept = (client.create_token(CreateTokenRequest(name=name, scopes=(Scope.ADMIN,))) for name in ("ci", "b"))
    with contextlib.ExitStack() as stack:
        scene = Trials(client, url, e2b_url, leaked.secret, ca_file, stack)
        other = scene.api("GET", "/events?follow=true", Authorization=f"Bearer {kept.secret}").start()
        stack.enter_context(other.socket)
        connections = {}
        for name, trial in trials.items():
            print("opening", name)
            connections[name] = trial(scene)
            stack.enter_context(connections[name].socket)

        client.revoke_token(leaked.token.id)
        for name, connection in connections.items():
            print("checking", name)
            connection.check_interrupted("the token is not valid: 'ci' was revoked")
        client.cancel("held")
        other.read_until(b"event: cancelled")
