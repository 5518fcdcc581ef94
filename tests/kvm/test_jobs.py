"""Real jobs on each hypervisor, submitted with the CLI to the services of ``conftest.py``."""

import asyncio
import hashlib
import json
import random
import statistics
import time

import pytest
import wasmtime

from blixard.config.settings import Settings
from blixard.execution.guest.protocol import VSOCK_PORT
from blixard.execution.vm.agent_link import connect
from blixard.execution.vm.hypervisor.contract import MachineShape
from blixard.execution.vm.image.store import ImageStore
from blixard.infrastructure.vms import create_hypervisor
from tests.kvm.host import DATA_DIR, HYPERVISORS, SECONDS, SETTINGS, blixard
from tests.waiting import until

pytestmark = pytest.mark.timeout(1800)
each_hypervisor = pytest.mark.parametrize("hypervisor", HYPERVISORS)
AGENT_DEVICE = {"qemu": "virtio_console", "firecracker": "vmw_vsock_virtio_transport"}
CLONES = 7
WASM = r"""(module
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\08\00\00\00\05\00\00\00wasm\n")
  (func (export "_start") (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 16)))))
"""
VSOCK_PROBE = f"""
import socket

def works(action, address):
    with socket.socket(socket.AF_VSOCK) as channel:
        channel.settimeout(3)
        try:
            action(channel, address)
        except OSError:
            return False
        return True

# The guest itself by both of its addresses, and the sandbox of its own Firecracker process.
addresses = [(cid, port) for cid in (1, 2, 3) for port in ({VSOCK_PORT}, 5000)]
print([address for address in addresses if works(socket.socket.connect, address)])
print([port for port in ({VSOCK_PORT}, 5000) if works(socket.socket.bind, (socket.VMADDR_CID_ANY, port))])
"""


@pytest.fixture(scope="module")
def project(services):
    directory = DATA_DIR.with_name("blixard-project")
    directory.mkdir(exist_ok=True)
    return directory


def run_in_vm(hypervisor, project, *arguments, isolation=("--isolation", "maximum")):
    return blixard("run", *isolation, "--label", f"hypervisor={hypervisor}", *arguments, cwd=project).stdout


@each_hypervisor
def test_setup_and_doctor_report_kvm(hypervisor, prepared):
    assert f"hypervisor\t{hypervisor} " in prepared[hypervisor]
    checks = json.loads(blixard("doctor", "--json", BLIXARD_VM__HYPERVISOR=hypervisor).stdout)
    (check,) = (check for check in checks if check["check"] == "hypervisor")
    assert (check["found"].split()[0], check["found"].split()[-1]) == (hypervisor, "kvm"), check
    is_outdated = hypervisor == "firecracker"  # See FIRECRACKER_WHEEL in outer_guest.py.
    assert (check["status"], "no longer supported" in str(check)) == ("limited" if is_outdated else "ok", is_outdated)


async def test_a_firecracker_clone_responds_no_later_than_a_qemu_clone(prepared, tmp_path):
    """Emulation distorts absolute times, so only their order is checked. The clones alternate to share any noise."""
    shape = MachineShape(image=ImageStore(DATA_DIR / "vm/images").find("default"), memory_mb=256)
    vm = {"directory": str(DATA_DIR / "vm"), "kernel_arguments": SETTINGS["BLIXARD_VM__KERNEL_ARGUMENTS"]}
    drivers = {name: create_hypervisor(Settings.model_validate({"vm": vm | {"hypervisor": name}})) for name in prepared}
    seconds = {name: [] for name in drivers}
    for name, driver in CLONES * [*drivers.items()]:
        template = await asyncio.to_thread(driver.find_template, shape, DATA_DIR / "vm/templates")
        (tmp_path / "vm").mkdir()
        start = time.monotonic()
        machine = await driver.clone("vm", template, tmp_path / "vm")
        link = await connect(machine)
        seconds[name].append(time.monotonic() - start)
        await link.close()
        await machine.destroy()
    for driver in drivers.values():
        driver.close()
    print(seconds)
    assert statistics.median(seconds["firecracker"]) <= statistics.median(seconds["qemu"])


@each_hypervisor
def test_a_function_completes(hypervisor, project):
    (project / "tasks.py").write_text("def add(a, b):\n    return a + b\n")
    assert run_in_vm(hypervisor, project, "tasks.py:add", "40", "2") == "42\n"


@each_hypervisor
def test_a_script_reads_a_large_input_and_prints_much(hypervisor, project):
    data = random.Random(1).randbytes(3 << 20)
    (project / "data.bin").write_bytes(data)
    source = "import hashlib\nprint(hashlib.sha256(open('data.bin', 'rb').read()).hexdigest() * 20_000)\n"
    (project / "digest.py").write_text(source)
    output = run_in_vm(hypervisor, project, "--memory", "160M", "--input", "data.bin", "digest.py")
    assert output.split(hashlib.sha256(data).hexdigest()) == [""] * 20_000 + ["\n"]


@each_hypervisor
def test_a_command_runs_on_kvm_and_reaches_an_allowed_host(hypervisor, project):
    request = r"exec 3<>/dev/tcp/127.0.0.1/3020; printf 'GET /api/v1/health/live HTTP/1.0\r\n\r\n' >&3; head -1 <&3"
    script = f"cat /proc/modules /sys/devices/system/clocksource/*/available_clocksource; {request}"
    words = run_in_vm(hypervisor, project, "--allow-host", "127.0.0.1:3020", "--", "bash", "-c", script).split()
    assert set(words) & set(AGENT_DEVICE.values()) == {AGENT_DEVICE[hypervisor]}
    assert "kvm-clock" in words
    assert words[-2:] == ["200", "OK"]


@each_hypervisor
def test_a_wasm_module_completes(hypervisor, project):
    (project / "hello.wasm").write_bytes(wasmtime.wat2wasm(WASM))
    assert run_in_vm(hypervisor, project, "--memory", "64M", "hello.wasm") == "wasm\n"


def test_a_job_reaches_nothing_over_vsock(project):
    (project / "vsock.py").write_text(VSOCK_PROBE)
    assert run_in_vm("firecracker", project, "vsock.py") == "[]\n[5000]\n"


@each_hypervisor
def test_a_service_vm_is_reused_and_has_the_right_time_after_a_pause(hypervisor, project):
    vm_id = run_in_vm(hypervisor, project, "--", "uname", "-n", isolation=("--vm", "service")).strip()
    blixard("vm", "pause", vm_id)
    # Longer than a job takes to start, so that a clock that lost this time would be behind `before`.
    paused_until = time.time() + 15
    until(lambda: time.time() > paused_until)
    blixard("vm", "resume", vm_id)
    before = time.time()
    name, now = run_in_vm(
        hypervisor, project, "--", "sh", "-c", "uname -n; date +%s", isolation=("--vm", "service")
    ).split()
    assert name == vm_id
    assert before - 1 <= int(now) <= time.time()
    fork = blixard("vm", "fork", vm_id, check=False)
    if hypervisor == "firecracker":
        assert "cannot snapshot" in fork.stderr
    else:
        assert fork.stdout.startswith("vm_"), fork.stderr
        assert blixard("vm", "exec", vm_id, "--", "uname", "-n").stdout.strip() == vm_id


def test_a_job_with_network_access_is_kept_from_firecracker(project):
    options = ("--isolation", "maximum", "--allow-net", "--label", "hypervisor=firecracker")
    job_id = blixard("submit", *options, "--", "true").stdout.strip()
    until(lambda: "it uses Firecracker" in blixard("why", job_id, check=False).stdout, patience=SECONDS)
