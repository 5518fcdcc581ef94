"""``backlog.py JOBS`` drains the jobs that ``fill_keys.py`` has stored, and prints their rate as JSON."""

import json
import sys
import time

import bench_installed
from driver import LOG, check_runs, read_log, run_workers

if __name__ == "__main__":
    count = int(sys.argv[1])
    LOG.touch()
    with run_workers(bench_installed) as workers:
        workers.wait_for(count)
        ended = time.monotonic()
    check_runs(count)
    print(json.dumps({"jobs/s": count / (ended - min(at for _, at in read_log()))}))
