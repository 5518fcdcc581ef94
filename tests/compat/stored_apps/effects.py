"""Records what the installed apps of release e8a7f789 really do, in a file for each job."""

from pathlib import Path

import blixard


def record(effect):
    """Return the effect with the number of its attempt."""
    job = blixard.current_job()
    Path("effects").mkdir(exist_ok=True)
    with Path("effects", job.id).open("a") as file:
        print(effect, file=file)
    return f"{effect}@{job.attempt}"
