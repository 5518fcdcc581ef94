"""The chunks of a large file reuse their memory in each process, which releases it afterwards."""

import os
from pathlib import Path

import psutil

from blixard import Client, Sandbox
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.rules.limits import MIB
from tests.integration.sandbox_rig import hosts
from tests.integration.serve_rig import running
from tests.waiting import until


def count_page_faults(process):
    return int(Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[7])


def test_a_large_file_reuses_memory_and_releases_it(tmp_path):
    data = os.urandom(64 * MIB)
    pages = len(data) // os.sysconf("SC_PAGE_SIZE")
    with (
        running(tmp_path / "data") as server,
        Client(lambda: HttpClient(ServerAddress(url=server.url))) as client,
        Sandbox.create(client=client) as box,
    ):
        box.files.write("small", "text")
        (host,) = hosts(tmp_path / "data")
        processes = [psutil.Process(server.process.pid), host, *host.children(recursive=True)]
        faults = {process: count_page_faults(process) for process in processes}
        memory = {process: process.memory_info().rss for process in processes}

        box.files.write("large", data)
        is_intact = box.files.read_bytes("large") == data

        assert is_intact
        # With new pages for every copy, each process would have five to ten faults per page.
        assert max(count_page_faults(process) - before for process, before in faults.items()) < 2 * pages
        until(
            lambda: all(process.memory_info().rss < before + 8 * MIB for process, before in memory.items()),
            "the memory is released",
        )
