"""A job that writes an answer token by token, publishes its status, and waits for an approval."""

from model import generate

import blixard

app = blixard.App("support")


def write_answer(question: str) -> str:
    tokens = []
    for token in generate(question):
        blixard.current_job().emit(token)
        tokens.append(token)
    return "".join(tokens)


@app.job(retries=2)
def support(question: str) -> str:
    job = blixard.current_job()
    job.publish("status", {"text": "Writing"})
    answer = job.step("answer", write_answer, question)
    job.publish("status", {"text": "Refund this order?", "needs_approval": True})
    is_approved = job.wait_for("approval")
    job.publish("status", {"text": "Refunded" if is_approved else "Not refunded"})
    return answer
