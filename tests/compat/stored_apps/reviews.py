"""An installed app of release e8a7f789, with a LangGraph graph that waits at an interrupt."""

import operator
from decimal import Decimal
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import blixard
from blixard.langgraph import run
from stored_apps.effects import record

app = blixard.App("reviews", installed=True)


class State(TypedDict):
    notes: Annotated[list[str], operator.add]
    quote: tuple[str, Decimal]


def draft(_state):
    return {"notes": [record("draft")], "quote": ("tea", Decimal("2.50"))}


def review(state):
    return {"notes": [interrupt({"price": str(state["quote"][1])})]}


def send(_state):
    return {"notes": [record("send")]}


graph = StateGraph(State).add_sequence([draft, review, send]).add_edge(START, "draft").compile(name="quotes")


@app.job
def quote():
    state = run(graph, {"notes": []})
    return [*state["notes"], repr(state["quote"])]
