"""Both AppArmor profiles on Debian's kernel, under QEMU. That kernel lacks Ubuntu's restriction of user namespaces."""

import re
import shutil
import subprocess

from blixard.execution.vm.hypervisor.definition import KERNEL_ARGUMENTS
from tests.counterparts.deploy.podman_rig import ROOT
from tests.counterparts.install import install

INIT = """#!/usr/bin/busybox sh
# The kernel cannot pivot away from the initial file system.
[ -n "$MOVED" ] || { mkdir /new; mount --bind / /new; cd /new; mount --move . /; MOVED=1 exec chroot . /init; }
export PATH=/usr/bin:/usr/sbin PYTHONPATH=/src
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
mount -t securityfs security /sys/kernel/security
apparmor_parser --replace /apparmor
sed '/mount,/d; s/blixard-worker/no-mounts/' /apparmor | apparmor_parser --replace
probe='import os; from blixard.execution.backends.sandbox import kernel, identity, probe
identity.change_user(1000, 1000); kernel.prctl(kernel.PR_SET_DUMPABLE, 1); print(probe.probe_in_process())'
for profile in blixard-worker no-mounts; do echo "RESULT $(aa-exec -p $profile -- python3 -c "$probe")"; done
python3 -c 'from blixard.execution.backends.sandbox.profiles import *; print(apparmor_profile())' >/host
apparmor_parser --replace /host
printf '#!/usr/bin/python3\\nprint("RESULT", open("/proc/self/attr/current").read())' >/usr/bin/blixard
chmod +x /usr/bin/blixard; blixard; python3 /usr/bin/blixard
reboot -f
"""


def test_profiles(tmp_path):
    system, stage = install("apparmor_guest") / "system", tmp_path / "stage"
    shutil.copytree(ROOT / "src", stage / "src", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "deploy/apparmor", stage)
    (stage / "init").write_text(INIT)
    (stage / "init").chmod(0o755)
    with (tmp_path / "initrd").open("wb") as initrd:
        for directory in (system, stage):
            pack = f"find . | {system}/usr/bin/busybox cpio -o -H newc"
            subprocess.run(["sh", "-c", pack], cwd=directory, stdout=initrd, check=True)
    command = ["qemu-system-x86_64", "-m", "1024", "-nographic", "-no-reboot", "-nic", "none", "-initrd", initrd.name]
    command += ["-kernel", *system.glob("boot/vmlinuz-*"), "-append", KERNEL_ARGUMENTS]
    output = subprocess.check_output(command, stdin=subprocess.DEVNULL, errors="replace")
    print(output)
    allowed, denied, *labels = re.findall(r"RESULT (.*)", output)
    assert allowed == "None"
    assert re.match(r"mount: Permission denied.*apparmor=blixard-worker", denied)
    assert labels == ["blixard (unconfined)"] * 2
