"""The E2B port with ``server.e2b_isolation = "maximum"``."""

import pytest

from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.support.e2b_port import E2bPort
from tests.support.microvm import vm_settings


@pytest.mark.timeout(400)
@pytest.mark.release
def test_root_and_memory(tmp_path):
    others = {"vm": vm_settings(tmp_path / "vm"), "sandbox": {"disk": "64MiB"}}
    with (
        hold_ports() as free,
        running(tmp_path / "data", {"e2b_port": free, "e2b_isolation": "maximum"}, others=others),
    ):
        port = E2bPort(f"http://127.0.0.1:{free}", tmp_path / "data")
        with port.http:
            box = port.create(key := port.key(), timeout=400)
            path = f"/sandboxes/{box['E2b-Sandbox-Id']}"
            port.http.post("/execute", headers=box, json={"code": "import os; x = f'{os.getuid()} {os.getcwd()}'"})
            for memory, expected in ((True, "0 /home/user"), (False, "NameError")):
                assert port.http.post(f"{path}/pause", headers=key, json={"memory": memory}).status_code == 204
                assert expected in port.http.post("/execute", headers=box, json={"code": "x"}).text
            port.http.delete(path, headers=key)
