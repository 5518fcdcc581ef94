"""Limits of a whole job in a unit of systemd with ``Delegate=yes``: tried in a guest, whose kernel has cgroup version 2
whatever the host has.
"""

from __future__ import annotations

import inspect
import json

import pytest

from blixard.execution.backends.sandbox import cgroups
from blixard.execution.vm.agent_link import run_program
from blixard.execution.vm.lease import VmRequirements
from tests.vm.leaser import DirectLeaser

WORKER = """
import dataclasses, json, subprocess, sys, types
class Struct:
    def __init_subclass__(cls, **options): dataclasses.dataclass(frozen=True)(cls)
def stand_in(name, **words):
    sys.modules[name] = types.ModuleType(name)
    vars(sys.modules[name]).update(words)
for name in ("blixard", "blixard.execution.backends", "blixard.execution.backends.sandbox", "blixard.domain"):
    stand_in(name, __path__=[])
stand_in("msgspec", Struct=Struct)
stand_in("blixard.execution.backends.sandbox.identity", write_file=write_file, read_number=read_number)
stand_in("blixard.domain.rules.limits", MIB=1 << 20)
stand_in("blixard.errors", NotSupportedHere=RuntimeError)
stand_in("blixard.system.processes", count_cpus=os.cpu_count)
whole = types.SimpleNamespace(settings=lambda version: {"cpu.max": "100000 100000"})
stand_in("blixard.execution.backends.processors", CpuLimit=lambda cpus: whole)
module = types.ModuleType("cgroups")
sys.modules["cgroups"] = module
exec(open("/tmp/cgroups.py").read(), vars(module))

found = module.find_hierarchies()
group = module.Cgroup(module.new_group_name(), found)
group.create()
group.set_limits(memory=64 << 20, processes=20, processors=whole)
join = f"echo $$ > {group.directories[0]}/cgroup.procs; exec " if found else "exec "
eater = "import sys; held = bytearray(b'x') * (30 << 20); print(flush=True); sys.stdin.read()"
eaters = [subprocess.Popen(["sh", "-c", join + 'python3 -c "$0"', eater], stdin=-1, stdout=-1) for _ in range(4)]
heard = [one.stdout.readline() for one in eaters]  # nothing from one that the kernel has ended
print(json.dumps([[[str(h.directory), sorted(h.controllers)] for h in found], bool(found) and group.was_oom_killed(),
    heard.count(b"")]))
group.remove()
for one in eaters: one.communicate()
"""
SERVICES = """
import json, os, subprocess, sys
source, worker = json.load(sys.stdin)
open("/tmp/cgroups.py", "w").write(source)
open("/tmp/worker.py", "w").write(worker)
def serve(name, user, mark):
    unit = f"/sys/fs/cgroup/{name}.service"
    os.mkdir(unit)
    for path in (unit, *(f"{unit}/cgroup.{file}" for file in ("procs", "subtree_control", "threads"))):
        os.chown(path, user, user)
    if mark: os.setxattr(unit, mark, b"1")
    def enter():
        open(f"{unit}/cgroup.procs", "w").write(str(os.getpid()))
        os.setgid(user)
        os.setuid(user)
    # The shell stays beside its child, as a server beside its worker.
    done = subprocess.run(["sh", "-c", "python3 /tmp/worker.py; true"], preexec_fn=enter, capture_output=True,
        text=True)
    return json.loads(done.stdout or json.dumps(done.stderr))
print(json.dumps({
    "marked": serve("marked", 1000, "user.delegate"),
    "owned": serve("owned", 1000, ""),
    "root": serve("root", 0, "trusted.delegate"),
    "not delegated": serve("plain", 0, ""),
}))
"""


@pytest.mark.timeout(300)
async def test_a_delegated_service_limits_whole_jobs_within_its_unit() -> None:
    leaser = DirectLeaser()
    leaser.open()
    try:
        machine = await leaser.clone(await leaser.template(VmRequirements(namespace="default", memory_mb=256)))
        helpers = map(inspect.getsource, (cgroups.write_file, cgroups.read_number))
        given = json.dumps([inspect.getsource(cgroups), "\n".join(["import os", *helpers, WORKER])]).encode()
        ended, out, err = await run_program(machine.link, ("python3", "-c", SERVICES), stdin=given)
    finally:
        await leaser.stop()
        leaser.hypervisor.close()
    assert ended.code == 0, err
    seen = json.loads(out)
    for name in ("marked", "owned", "root"):
        (hierarchy,), was_out, killed = seen[name]
        assert hierarchy == [f"/sys/fs/cgroup/{name}.service", ["cpu", "memory", "pids"]]
        assert was_out
        assert killed >= 1
    assert seen["not delegated"][0] == [["/sys/fs/cgroup", ["cpu", "memory", "pids"]]]
