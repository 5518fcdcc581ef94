"""Opens untrusted archives in a sandbox, which has no network and cannot read the project or its database.

This module is uploaded with each job, so it imports nothing from the project.
"""

import zipfile

import blixard

sandboxed = blixard.App("archives")


@sandboxed.job(timeout=30, memory_mb=256)
def count_lines() -> dict[str, int]:
    with zipfile.ZipFile("upload.zip") as archive:
        return {name: archive.read(name).count(b"\n") for name in archive.namelist()}
