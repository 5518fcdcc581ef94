"""Small file systems that a test can fill. Mounting them needs root."""

import contextlib
import subprocess


@contextlib.contextmanager
def small_disk(path, mebibytes, *, inodes=None):
    path.mkdir(parents=True, exist_ok=True)
    options = f"size={mebibytes}m,mode=0700" + (f",nr_inodes={inodes}" if inodes else "")
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "none", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def fill_disk(path):
    """Append to a file until no block is left."""
    with contextlib.suppress(OSError), path.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))
