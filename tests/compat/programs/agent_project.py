"""An agent edits a project while the user does, and passes a directory through a job."""

import os
from pathlib import Path

from agent import Agent


def submit(agent, **arguments):
    return next(word for word in agent.text("submit_job", **arguments).split() if word.startswith("job_"))


project = Path("shared/project")
(project / "empty").mkdir(parents=True)
for name in ("theirs", "yours", "both", "tool", "cache.pyc"):
    (project / name).write_text("first")
(project / "tool").chmod(0o755)
os.symlink("tool", project / "link")

agent = Agent("--share-dir", "shared")
agent.begin()
agent.use("copy_in", source="project", target="project", exclude=["*.pyc"])
kept = "cd project; test -x tool -a -L link -a -d empty -a ! -e cache.pyc && printf agent | tee theirs both"
assert agent.text("run_command", command=kept).strip() == "agent"
for name in ("yours", "both"):
    (project / name).write_text("user")
agent.use("copy_out", source="project", target="project", fails=True)
assert (project / "theirs").read_text() == "first"
agent.use("copy_out", source="project", target="project", exclude=["both"])
assert [(project / name).read_text() for name in ("theirs", "yours", "both")] == ["agent", "user", "user"]

job = submit(agent, command="cp project/theirs out/report", files=["project"])
agent.use("wait", id=job)
assert agent.text("read_file", path=f"{job}/report").strip() == "agent"
late = submit(agent, command="true", delay=3600)
agent.ask("tools/call", name="wait", arguments={"id": late, "stop": True})
assert late in agent.text("list_jobs", state="cancelled")
agent.close()
print("ok")
