"""The file of timestamped records that the server, the web application and its jobs append to."""

import json
import os
import time
from collections import defaultdict
from pathlib import Path

Records = dict[str, list[tuple[float, float]]]


def record(kind: str, value: float) -> None:
    with Path(os.environ["RECORDS"]).open("a") as file:
        file.write(json.dumps([kind, value, time.time()]) + "\n")


def read_records() -> Records:
    """Return each kind's values, with their times."""
    path = Path(os.environ["RECORDS"])
    path.touch()
    found: Records = defaultdict(list)
    *complete_lines, _ = path.read_text().split("\n")
    for kind, value, at in map(json.loads, complete_lines):
        found[kind].append((value, at))
    return found
