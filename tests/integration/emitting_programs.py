"""Jobs with a stream, for peers of the previous release."""

import sys

import blixard

app = blixard.App("emitting")


@app.job
def answer():
    job = blixard.current_job()
    yield "It"
    yield "is" if job.attempt == 1 else "isn't"
    job.wait_for("go")


@app.job
def emitted():
    job = blixard.current_job()
    job.step("answer", job.emit, "It")
    job.wait_for("go")


if __name__ == "__main__":
    if sys.argv[1] == "start":
        print(answer.submit().id, emitted.submit().id)
    elif sys.argv[1] == "emit":
        emitted.submit().result()
    else:
        yielding, emitting = map(app.handle, sys.argv[2:])
        values = yielding.stream()
        assert [next(values), next(values)] == ["It", "is"]
        for handle in (yielding, emitting):
            handle.signal("go")
        try:
            print(list(values))
        except blixard.BlixardError:
            print("error", list(yielding.stream()))
