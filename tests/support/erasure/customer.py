"""Submits the jobs of a customer. Tests copy this file, and call ``main`` in a new process."""

import contextlib
from pathlib import Path

import blixard

TAG = "customer:77"
app = blixard.App("customer")


def mark(kind):
    """Return a marker. Without digits, it also stays in an error's pattern. No source file contains one."""
    return "zqx" + kind.replace("_", "") + "xqz"


def list_marked_options():
    """Return the options with a marker each, for a job that no worker takes."""
    return {
        "name": mark("name"),
        "queue": mark("queue"),
        "retries": 1,
        "retry_on": [mark("retry_on")],
        "no_retry_on": [mark("no_retry_on")],
        "env": {mark("env_name"): mark("env")},
        "allow_read": ["/srv/" + mark("allow_read")],
        "allow_write": ["/srv/" + mark("allow_write")],
        "allow_net": [mark("allow_net") + ".invalid:443"],
        "input": {mark("input_name"): mark("input").encode()},
        "labels": {mark("label_name"): mark("labels")},
        "prefers": {"zone": mark("prefers")},
        "resources": {mark("resources"): 1},
        "sticky": mark("sticky"),
        "limits": [blixard.Limit("mail", key=mark("limits"))],
        "share": mark("share"),
        "image": blixard.Image(packages=[mark("image")]),
        "secrets": [mark("secrets").upper()],
        "tags": [TAG, mark("tags")],
        "include": ["included.txt"],
        "unique_key": mark("unique_key"),
        "sequence": mark("sequence"),
        "after": [mark("after")],
    }


def fail(kind):
    raise type(mark("error_type"), (Exception,), {})("no account for " + mark(kind))


@app.job(tags=[TAG])
def export(text, *, fails=False):
    job = blixard.current_job()
    print(mark("log"))
    job.progress(1, 2, note=mark("note"))
    job.publish(mark("published_key"), mark("published"))
    Path("out", mark("checkpoint_name")).write_text(mark("checkpoint"))
    job.checkpoint()
    job.step(mark("step_name"), lambda: mark("step"))
    with job.stream_owner(mark("stream_owner")):
        job.emit(mark("emitted"))
    Path("out", mark("artifact_name")).write_text(mark("artifact"))
    if fails:
        fail("error")
    return text


@app.job(tags=[TAG])
def rows():
    yield mark("stream")


@app.job
def child(text):
    return text


@app.job(workflow=True, tags=[TAG])
def flow(text=None):
    job = blixard.current_job()
    if text is None:
        job.continue_as_new(mark("continuation"))
    try:
        job.step(mark("failed_step"), fail, "step_error")
    except Exception:
        print(mark("workflow_log"))
    return child.submit(job.wait_for_any(mark("signal_name"), "other")[1]).result()


@app.on_submit
def add_header(headers):
    headers["customer"] = mark("headers")


def main():
    Path("included.txt").write_text(mark("include"))
    workflow = flow.submit()
    workflow.signal(mark("unread_signal_name"), mark("unread_signal"), key=mark("signal_key"))
    workflow.signal(mark("signal_name"), mark("signal"))
    keyed = export.options(sticky=mark("sticky"), share=mark("share"), name=mark("name"))
    jobs = [workflow, rows.submit(), keyed.submit(mark("argument")), export.submit(mark("large") * 9000)]
    with contextlib.suppress(blixard.JobFailed):
        keyed.submit("", fails=True).result()
    list(export.options(name=mark("map_name")).map([mark("map")]))
    export.options(**list_marked_options()).submit("")
    app.schedule("yearly", export.options(name=mark("scheduled")), "0 0 1 1 *", args=[mark("schedule")])
    for job in [*jobs, app.handle(app.client.schedules.run("yearly").id)]:
        job.result()
