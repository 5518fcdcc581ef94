"""An empty function that is declared as a job, as in most applications."""

import blixard

app = blixard.App("bench")


@app.job(retries=2)
def length(line: str) -> int:
    return len(line)
