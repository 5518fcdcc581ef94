"""Over HTTP: ask whether a large blob fits, exchange a sandbox's file as MessagePack, and preview a prune."""

import urllib.request

import msgspec
from http_api import Server

MSGPACK = "application/msgpack"


def transfer(server, method, query="", body=None):
    url = f"{server.address}/api/v1/sandboxes/box/file{query}"
    data = msgspec.msgpack.encode(body) if body else None
    request = urllib.request.Request(url, data, {"Content-Type": MSGPACK, "Accept": MSGPACK}, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read()


server = Server()
try:
    blob = f"/blobs/{'0' * 64}"
    assert server.ask("PUT", blob, headers={"Blixard-Size": str(300 << 20)})[0] == 204
    assert server.ask("PUT", blob, headers={"Blixard-Size": str(1 << 50)})[0] >= 400

    assert server.ask("POST", "/sandboxes", {"id": "box_01jd8k2m3n4p5q6r7s8t9vwxyz", "name": "box"})[0] == 201
    transfer(server, "PUT", body={"id": "upload", "path": "weights", "data": b"\x00\xff", "last": True})
    assert msgspec.msgpack.decode(transfer(server, "GET", "?path=weights"))["data"] == b"\x00\xff"
    server.ask("DELETE", "/sandboxes/box")

    assert server.ask("POST", "/prune", {"dry_run": True}) == server.ask("GET", "/prune")
    assert 400 <= server.ask("POST", "/prune", {"dryRun": True})[0] < 500
finally:
    server.process.terminate()
    server.process.wait(60)
print("ok")
