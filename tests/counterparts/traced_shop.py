"""A FastAPI application whose OpenTelemetry and Sentry SDKs export in batches to a collector on loopback."""

import asyncio
import os
import urllib.request

import sentry_sdk
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

import blixard
from blixard.integrations import use_opentelemetry, use_sentry

COLLECTOR, LEVEL = os.environ["COLLECTOR"], os.environ["LEVEL"]


class Exporter(SpanExporter):
    def export(self, spans):
        body = "\n".join(span.to_json(indent=None) for span in spans).encode()
        urllib.request.urlopen(f"http://{COLLECTOR}/spans", body).close()
        return SpanExportResult.SUCCESS


provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(Exporter(), schedule_delay_millis=1000))
trace.set_tracer_provider(provider)
# Without targets, the test client's requests do not share this process's trace.
sentry_sdk.init(
    f"http://key@{COLLECTOR}/1",
    traces_sample_rate=1,
    trace_propagation_targets=[],
    auto_enabling_integrations=__name__ == "__main__",
)

app = blixard.App("shop", installed=LEVEL == "installed")
use_opentelemetry(app)
use_sentry(app)
OPTIONS = {} if app.installation else {"isolation": LEVEL, "env": {"COLLECTOR": COLLECTOR, "LEVEL": LEVEL}}
if LEVEL == "standard":
    OPTIONS["allow_net"] = [COLLECTOR]


@app.job(retries=1, **OPTIONS)
async def charge():
    await asyncio.sleep(0)
    if blixard.current_job().attempt == 1:
        raise ValueError(blixard.current_job().id)


@app.job(**OPTIONS)
def ship(_):
    return baggage.get_baggage("order")


@app.job(workflow=True, **OPTIONS)
async def fulfil():
    await (await charge.submit_async()).result_async()
    return ship.submit_batch([1])


if __name__ == "__main__":
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    web = FastAPI()

    @web.post("/orders/{order}")
    async def create(order: str):
        context.attach(baggage.set_baggage("order", order))
        with trace.get_tracer("shop").start_as_current_span("request"):
            sentry_sdk.capture_message(order)
            function = fulfil if order == "a" else app.function("shop.fulfil")
            return (await function.submit_async()).id

    app.deploy()
    jobs = {order: TestClient(web).post(f"/orders/{order}").json() for order in "ab"}
    for order, job in jobs.items():
        assert app.handle(job).result() == [order]
