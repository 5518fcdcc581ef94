"""The search for open files does not disturb the job's other threads."""

import subprocess
import sys

from tests.waiting import PATIENCE

PROGRAM = """
import sys
from concurrent.futures import ThreadPoolExecutor
from blixard.job.open_files import flush_files

def search():
    for _ in range(50):
        flush_files(())

sys.setswitchinterval(1e-5)
data = [[] for _ in range(100_000)]
searching = ThreadPoolExecutor().submit(search)
while not searching.done():
    tuple(number for number in range(50))
searching.result()
"""


def test_another_thread_can_build_tuples():
    # Other tests leave audit hooks in this process, which would let threads switch.
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=PATIENCE)
