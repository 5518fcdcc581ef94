"""A directory of small files goes to a job, and comes back as its artifacts."""

import shutil
import subprocess
import sys
from pathlib import Path

import blixard

app = blixard.App("files")


@app.job
def copy() -> None:
    shutil.copytree("small", "out/small")


if __name__ == "__main__":
    files = {f"{number}.txt": str(number) for number in range(20)}
    Path("small").mkdir()
    for name, text in files.items():
        Path("small", name).write_text(text)
    job = copy.options(input=["small"]).submit()
    job.result()
    subprocess.run([Path(sys.executable).with_name("blixard"), "artifacts", job.id, "--download", "back"], check=True)
    assert {path.name: path.read_text() for path in Path("back/small").iterdir()} == files
    print("ok")
