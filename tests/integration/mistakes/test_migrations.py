"""An upgrade that fails leaves a store that the earlier release still opens."""

import os
import subprocess

import pytest

from tests.support import previous_release
from tests.support.disks import fill_disk, small_disk
from tests.support.shell import environment, run


def run_old(home, *words):
    command = [previous_release.blixard("0.5.0"), *words]
    return subprocess.check_output(command, cwd=home, env=environment(home), text=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk needs root")
def test_migration_on_a_nearly_full_disk(tmp_path):
    with small_disk(tmp_path / "data", 16):
        run_old(tmp_path, "submit", "--id", "kept", "--delay", "1d", "--", "true")
        filler = tmp_path / "data/filler"
        fill_disk(filler)
        os.truncate(filler, filler.stat().st_size - 150 * 1024)
        assert "the disk is full" in run(tmp_path, "status").stderr
        filler.unlink()
        assert "kept" in run_old(tmp_path, "jobs")

        assert "earlier versions of Blixard cannot open it" in run(tmp_path, "status").stderr
        listing = run(tmp_path, "jobs")
        assert "kept" in listing.stdout
        assert "migrating" not in listing.stderr
