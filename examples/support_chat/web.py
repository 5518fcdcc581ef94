"""A FastAPI page that streams a job's answer, shows its status and asks for an approval.

Run it from this directory, and open http://127.0.0.1:8000:

    pip install fastapi
    blixard serve &
    uvicorn web:api

Before you deploy it, add authentication and check who owns a chat: these routes accept any job ID.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import Body, FastAPI, HTTPException
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from jobs import support

import blixard

api = FastAPI()


@api.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@api.post("/chats", status_code=202)
async def ask(question: Annotated[str, Body(embed=True, max_length=2000)]) -> dict[str, str]:
    return {"id": (await support.submit_async(question)).id}


@api.get("/chats/{job_id}/answer", response_class=EventSourceResponse)
async def answer(job_id: str) -> AsyncIterator[ServerSentEvent]:
    """Send each token with its index, so that the page overwrites the text after a restart or a reconnection."""
    sent: list[str] = []
    error = ""
    try:
        async for token in support.handle(job_id).stream_async(on_restart=sent.clear):
            yield ServerSentEvent(data=[len(sent), token])
            sent.append(token)
    except (blixard.JobError, blixard.WorkerLost, blixard.JobNotFound, blixard.InvalidRequest):
        error = "The chat has failed"
    yield ServerSentEvent(event="end", data=[len(sent), error])


@api.get("/chats/{job_id}/status")
async def status(job_id: str) -> dict[str, object]:
    try:
        return await support.handle(job_id).published_async("status") or {"text": "Waiting for a worker"}
    except blixard.JobNotFound:
        raise HTTPException(404, "unknown chat") from None


@api.post("/chats/{job_id}/approval", status_code=204)
def approve(job_id: str, is_approved: Annotated[bool, Body(embed=True)]) -> None:
    try:
        support.handle(job_id).signal("approval", is_approved, key="approval")  # A second click sends nothing.
    except (blixard.JobNotFound, blixard.InvalidTransition):
        raise HTTPException(409, "this chat is not waiting for an approval") from None
