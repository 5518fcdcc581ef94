"""What the scripted models say and do, so that the example needs no key."""

from typing import NamedTuple

ADD_UP = """import collections, csv, json
totals = collections.Counter()
for row in csv.DictReader(open("sales.csv")):
    totals[row["region"]] += int(row["amount"])
json.dump(totals, open("totals.json", "w"))
"""
FIND_BEST = """import json
totals = json.load(open("totals.json"))
print(max(totals, key=totals.get), "sells most")
"""


class Turn(NamedTuple):
    text: str
    tool: str | None
    arguments: dict[str, str]


def next_turn(results: list[str]) -> Turn:
    """Run two programs, publish what the second prints, and report the outcome. ``results`` are those of the tools."""
    latest = results[-1].strip() if results else ""
    turns = (
        Turn("Adding up the sales.\n", "run_python", {"code": ADD_UP}),
        Turn("Finding the best region.\n", "run_python", {"code": FIND_BEST}),
        Turn("Publishing the report.\n", "publish", {"report": latest}),
        Turn(f"{latest}\n", None, {}),
    )
    return turns[len(results)]
