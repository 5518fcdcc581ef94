"""Generate activity for the dashboard: jobs, failures, retries, a batch, a schedule and a job that cannot run.

Start `blixard serve`, open the link that it prints and run `python lively.py 300`: it submits jobs for 300 seconds.

Prints:
no worker can run train: see `blixard why` or the job's page
done
"""

import contextlib
import random
import sys
import time

import blixard

app = blixard.App("lively")
chance = random.SystemRandom()


@app.job(isolation="minimal")
def resize(picture: int) -> str:
    time.sleep(chance.uniform(0.01, 0.2))
    return f"picture-{picture}.png"


@app.job(isolation="minimal", queue="reports")
def report(month: int) -> int:
    for page in range(5):
        blixard.current_job().progress(page + 1, 5, f"page {page + 1} of month {month}")
        time.sleep(chance.uniform(0.05, 0.3))
    return month


@app.job(isolation="minimal", queue="network", retry=blixard.RetryPolicy(retries=2, delay=0.5))
def fetch(page: int) -> int:
    if chance.random() < 0.4:
        raise ConnectionError(f"page {page} did not respond")
    return page


@app.job(isolation="minimal")
def parse(line: str) -> int:
    return int(line)


@app.job(isolation="minimal", labels={"gpu": "yes"}, expires=3600)
def train() -> None:
    """Waits for a worker with this label, for an hour at most."""


def main(seconds: float) -> None:
    end = time.monotonic() + seconds
    train.submit()
    print("no worker can run train: see `blixard why` or the job's page", flush=True)
    app.schedule("lively-pulse", resize, 2, args=[0], replace=True)
    while time.monotonic() < end:
        handles = [resize.submit(chance.randrange(1000)) for _ in range(chance.randrange(1, 8))]
        handles += [fetch.submit(chance.randrange(100)), report.submit(chance.randrange(1, 13))]
        list(parse.map(["1", "2", chance.choice(["3", "three"])], return_exceptions=True))
        for handle in handles:
            with contextlib.suppress(blixard.JobFailed):
                handle.result()
    app.client.schedules.remove("lively-pulse")
    print("done")


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 3)
