"""A stand-in for Firecracker's API and vsock device. It tests our driver, and proves nothing about Firecracker.

Arguments: a directory for the sockets and the log of requests, the inherited files as JSON, and faults by API path.
The "guest" echoes what it receives, but resets the first connection just after accepting it, as a restored one can.
"""

import json
import os
import socketserver
import sys
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path


class Api(BaseHTTPRequestHandler):
    def do_PUT(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with (directory / "requests").open("a") as log:
            print(json.dumps([f"{self.command} {self.path}", body]), file=log)
        fault = faults.get(self.path)
        if isinstance(fault, int):
            print("it broke", file=sys.stderr, flush=True)
            os._exit(fault)
        if self.path == "/snapshot/create":
            Path(files[body["mem_file_path"]]).write_bytes(b"memory".ljust(16 << 20, b"\0"))
            Path(files[body["snapshot_path"]]).write_bytes(b"state")
        if self.path == "/snapshot/load":
            assert Path(files[body["snapshot_path"]]).read_bytes() == b"state"
            assert Path(files[body["mem_backend"]["backend_path"]]).read_bytes().startswith(b"memory")
        self.wfile.write((fault or "HTTP/1.1 204 \r\n\r\n").encode())

    do_PATCH = do_PUT  # noqa: N815 -- the name that http.server looks up


class Guest(socketserver.StreamRequestHandler):
    was_reset = False

    def handle(self):
        assert self.rfile.readline() == b"CONNECT 1023\n"
        self.wfile.write(b"OK 1073741824\n")
        while Guest.was_reset and (data := self.rfile.read1()):
            self.wfile.write(data)
            if faults.pop("saved connection", False):  # Closing it resets the new one, which has the same port.
                return
        Guest.was_reset = True


if __name__ == "__main__":
    directory, files, faults = Path(sys.argv[1]), json.loads(sys.argv[2]), json.loads(sys.argv[3])
    os.chdir(directory)  # the full path may be too long for a socket
    threading.Thread(target=socketserver.UnixStreamServer(f"{os.getpid()}-vsock", Guest).serve_forever).start()
    socketserver.UnixStreamServer(f"{os.getpid()}-api", Api).serve_forever()
