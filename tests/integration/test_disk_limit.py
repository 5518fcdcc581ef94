"""Programs size their caches by the free space, so a job's memory limit must not change what they see."""

import subprocess

from tests.integration.terminal_rig import PROGRAM
from tests.support.shell import environment


def test_more_memory_keeps_the_default_disk(tmp_path):
    command = [PROGRAM, "run", "--memory", "2GiB", "--", "df", "--output=size", "-BM", "/tmp", "/dev/shm"]
    env = environment(tmp_path)
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    assert done.stdout.split()[1:] == ["1024M", "1024M"]
