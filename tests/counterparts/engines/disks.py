"""Builds and caches the disks of the machine that runs Docker Engine and a kubelet. Run this module to prepare them.

Building or even unpacking an image takes too long under emulation. Podman therefore builds ``deploy/Dockerfile`` on the
host. An engine imports that image's configuration with an empty layer, and the files are then moved into the layer.
"""

import hashlib
import inspect
import json
import os
import shutil

from tests.counterparts.deploy.image import build_image, tool
from tests.counterparts.deploy.podman_rig import podman_host
from tests.support.debian_guest import add_service, cached, install_debian, make_ext4, run

PACKAGES = (
    *("linux-image-cloud-amd64", "systemd-sysv", "udev", "dbus", "kmod", "procps", "iproute2", "iptables"),
    *("apparmor", "curl", "python3", "sudo", "docker.io", "docker-cli", "docker-compose", "docker-buildx"),
)
RUNTIME_PACKAGES = ("containerd", "runc", "containernetworking-plugins")
"""For the kubelet. They come from Debian 14, because those of Debian 13 are too old for ``hostUsers``."""
UNIT = """\
[Unit]
RequiresMountsFor=/mnt

[Service]
User=root
Environment=PATH=/usr/sbin:/usr/bin:/opt/blixard/bin LANG=C.UTF-8
ExecStart=/bin/bash /agent
"""
AGENT = """\
exec <>/dev/ttyS1 >&0
stty raw -echo
mkdir /run/scripts
echo ready
while read -r id script; do
    {
        bash -ec "$(base64 -d <<<"$script")" </dev/null &>"/run/scripts/$id"
        echo "$id $? $(base64 -w0 "/run/scripts/$id")"
        rm "/run/scripts/$id"
    } &
done
"""
"""Runs scripts from the second serial port. They run concurrently, so that one can diagnose another that hangs."""
FILES = {
    "agent": AGENT,
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n",
    "etc/resolv.conf": "nameserver 127.0.0.1\n",
}


def build_disks():
    """Return the system's tree, its disk, and the disk that is mounted at /mnt."""
    system = cached("engine_system", PACKAGES, lambda path: install_debian(path / "tree", "trixie", PACKAGES))
    runtime = cached(
        "engine_runtime",
        RUNTIME_PACKAGES,
        lambda path: install_debian(path, "forky", RUNTIME_PACKAGES, variant="extract"),
    )
    inputs = (system, runtime, tool("kubelet"), UNIT, FILES, inspect.getsource(_build_root))
    root = cached("engine_root", inputs, lambda path: _build_root(path, system, runtime))
    image = build_image("standalone")
    inputs = (image, inspect.getsource(_build_payload), inspect.getsource(_write_archive))
    payload = cached("engine_payload", inputs, lambda path: _build_payload(path, image))
    return system / "tree", root / "disk", payload / "disk"


def _build_root(directory, system, runtime):
    tree = directory / "tree"
    run("cp", "--archive", system / "tree", tree)
    add_service(tree, UNIT, "/mnt")
    for name, text in FILES.items():
        (tree / name).unlink(missing_ok=True)
        (tree / name).write_text(text)
    units = tree / "etc/systemd/system"
    for name in ("docker", "containerd"):
        (units / f"multi-user.target.wants/{name}.service").unlink()
    for name in ("getty.target", "timers.target"):
        (units / name).symlink_to("/dev/null")
    for profile in (tree / "etc/apparmor.d").iterdir():
        if profile.is_file() and profile.name != "runc":  # Loading the unrelated ones takes minutes.
            profile.unlink()
    programs = tree / "opt/kubernetes"
    programs.mkdir()
    shutil.copy(tool("kubelet"), programs)
    for name in ("containerd", "containerd-shim-runc-v2", "ctr", "runc"):
        shutil.copy(runtime / "usr/bin" / name, programs)
    for name in ("bridge", "host-local", "loopback"):
        shutil.copy(runtime / "usr/lib/cni" / name, programs)
    make_ext4(tree, directory / "disk")
    shutil.rmtree(tree)


def _build_payload(directory, image):
    tree = directory / "tree"
    tree.mkdir()
    with podman_host() as host:
        container = host.podman("create", "--network=none", image)
        host.run("cp", "--archive", host.podman("mount", container), tree / "image")
        (details,) = json.loads(host.podman("image", "inspect", image))
    _write_archive(tree / "images", details["Config"])
    make_ext4(tree, directory / "disk")
    shutil.rmtree(tree)


def _write_archive(directory, config):
    """Write Blixard's image and a pause image in the format of ``docker save``, with a layer that has only a marker."""
    (directory / "marker").mkdir(parents=True)
    run("tar", "-cf", directory / "layer.tar", "-C", directory, "marker")
    digest = hashlib.sha256((directory / "layer.tar").read_bytes()).hexdigest()
    image = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
    pause = config | {"Entrypoint": ["sleep"], "Cmd": ["infinity"]}
    manifest = []
    for name, settings in (("blixard", config), ("pause", pause)):
        (directory / name).write_text(json.dumps(image | {"config": settings}))
        tags = [f"localhost/{name}:latest", f"localhost/{name}:1"]
        manifest.append({"Config": name, "RepoTags": tags, "Layers": ["layer.tar"]})
    (directory / "manifest.json").write_text(json.dumps(manifest))
    run("tar", "-cf", directory.with_suffix(".tar"), "-C", directory, *(path.name for path in directory.iterdir()))


if __name__ == "__main__":
    os.umask(0o022)
    build_disks()
