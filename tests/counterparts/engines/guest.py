"""An emulated Debian 13 with systemd, cgroup v2 and AppArmor. It has no network device."""

import base64
import contextlib
import secrets
import shlex
import socket
import subprocess
import tempfile
import time
from pathlib import Path

from tests.counterparts.engines.disks import build_disks
from tests.support.debian_guest import qemu_command
from tests.waiting import until

SCRIPT_TIMEOUT = 900
DIAGNOSTICS = """
set +e
ps -eo pid,user,label,rss,time,args | grep -v ']$' | cut -c-200
dmesg | grep -iE 'denied|oom|segfault' | tail -n 30
journalctl --no-pager -n 80 | cut -c-500
tail -vn 40 /mnt/docker/containers/*/*.log /var/log/pods/*/*/*.log
find /run/scripts -type f ! -samefile "$(readlink /proc/$$/fd/1)" -exec tail -vn 40 {} +
"""


class Guest:
    def __init__(self, directory):
        self.directory = directory

    def run(self, script):
        """Run a Bash script as root, and return its output. Every command in it must succeed."""
        name = secrets.token_hex(4)
        print(f"{time.strftime('%X')} $ {script.strip()[:200]}", flush=True)
        with socket.socket(socket.AF_UNIX) as port, port.makefile("r") as lines:
            port.settimeout(SCRIPT_TIMEOUT)
            port.connect(str(self.directory / "port"))
            port.sendall(b"%s %s\n" % (name.encode(), base64.b64encode(script.encode())))
            reply = next((line for line in lines if line.startswith(name)), None)
        assert reply, "the guest has stopped"
        _, code, encoded = reply.split(" ")
        output = base64.b64decode(encoded).decode(errors="replace").strip()
        assert code == "0", f"exit code {code} from {script}\n{output}"
        return output

    def write(self, path, text):
        """Create a file atomically, because the kubelet watches its directory."""
        parent = Path(path).parent
        self.run(f"mkdir -p {parent}; cd {parent}; printf %s {shlex.quote(text)} >.new; mv .new {path}")

    def wait_until(self, condition):
        """Repeat a shell command until it succeeds, for up to two minutes of the guest's time."""
        self.run(f"until {condition}; do [ $SECONDS -lt 120 ]; sleep 1; done")

    def fill_layer(self, pattern):
        """Move the image's files into the imported layer, whose directory matches ``pattern``."""
        self.run(f'mv /mnt/image/* "$(dirname {pattern}/marker)"')

    def diagnose(self):
        """Return the console, the processes, all logs, and the output of unfinished scripts."""
        try:
            details = self.run(DIAGNOSTICS)
        except (AssertionError, OSError) as error:
            details = str(error)
        return f"{(self.directory / 'console').read_text(errors='replace')[-4000:]}\n{details}"


@contextlib.contextmanager
def boot():
    with tempfile.TemporaryDirectory(prefix="blixard-engines-") as name:
        directory = Path(name)
        replies = directory / "replies"
        replies.touch()
        command = [
            *("setpriv", "--pdeathsig=KILL"),
            # Without address randomization, QEMU can reuse the code that it translated for an earlier process.
            *qemu_command(*build_disks(), "init_on_alloc=0 norandmaps"),
            *("-icount", "shift=0"),  # A busy guest's clock counts instructions, so a slow host causes no timeouts.
            *("-cpu", "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+rdrand"),
            *("-chardev", f"socket,id=port,path={name}/port,server=on,wait=off,logfile={replies}"),
            *("-serial", f"file:{name}/console", "-serial", "chardev:port"),
        ]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as qemu:
            try:
                try:
                    until(lambda: b"ready" in replies.read_bytes() or qemu.poll() is not None, patience=SCRIPT_TIMEOUT)
                finally:
                    print((directory / "console").read_text(errors="replace"))
                guest = Guest(directory)
                guest.run("mount --mkdir --bind /mnt/image/opt/blixard /opt/blixard")  # the guest's own client
                assert guest.run("stat -fc %T /sys/fs/cgroup; aa-enabled; ls /sys/class/net") == "cgroup2fs\nYes\nlo"
                yield guest
            finally:
                qemu.kill()
