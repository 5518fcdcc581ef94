"""Take the README's first steps in the current directory, follow the errors' instructions, and print their names.

This runs inside a host, with only the wheel installed. Each step may fail once, and must then succeed.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import sysconfig
import threading
import urllib.error
import urllib.request
import zipfile
from pathlib import Path

followed = set()


def run(*command, stdin="", **variables):
    return subprocess.run(command, input=stdin, env=os.environ | variables, capture_output=True, text=True, check=False)


@contextlib.contextmanager
def serving(**variables):
    """Run `blixard serve` until its worker has connected, and yield its URL."""
    command = ["blixard", "serve", "--port", "0"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=os.environ | variables, text=True, **pipes) as server:
        try:
            log = ""
            while "opened session" not in log or "listening on" not in log:
                line = server.stdout.readline()
                assert line, log
                log += line
            reader = threading.Thread(target=sys.stderr.writelines, args=[server.stdout])
            reader.start()
            yield re.search(r"http://127\.0\.0\.1:\d+", log)[0]
        finally:
            server.terminate()
        reader.join()
    assert server.returncode == 0


def fetch(url, **headers):
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        return browser.open(urllib.request.Request(url, headers=headers)).read().decode()
    except urllib.error.HTTPError as error:
        return error.read().decode()


def read_variables(advice):
    if found := re.search(r"submit it with (\w+)=(\w+)", advice):
        followed.add(found[2])
        return {found[1]: found[2]}
    assert "BLIXARD_STORAGE__DATA_DIR" in advice, advice
    followed.add("directory")
    return {"BLIXARD_STORAGE__DATA_DIR": str(Path("data").resolve())}


def take_step(*command):
    """Return the command's output, and the variables that it needed."""
    done = run(*command)
    variables = {}
    with contextlib.ExitStack() as cleanup:
        if done.returncode:
            variables = read_variables(done.stderr)
            if "without --with" in done.stderr:
                followed.add("install")
                with zipfile.ZipFile("greeting.whl") as wheel:
                    cleanup.callback(os.unlink, wheel.extract("greeting.py", sysconfig.get_path("purelib")))
                command = [word for word in command if not word.startswith("--with")]
            done = run(*command, **variables)
    assert done.returncode == 0, (command, done.stderr)
    return done.stdout, variables


def main():
    output, variables = take_step("python", "demo.py")
    assert output == "7\n", output
    output, _ = take_step("blixard", "run", "--", "pwd")
    assert (output == "/work\n") == ("minimal" not in followed), output
    Path("report.py").write_text("import greeting; print(greeting.text)")
    assert take_step("blixard", "run", "--with=greeting", "report.py")[0] == "hello\n"

    doctor = run("blixard", "doctor")
    assert (doctor.returncode, doctor.stderr) == (int(bool(variables)), ""), doctor
    if variables:
        assert "cannot run" in doctor.stdout.splitlines()[0], doctor.stdout
        doctor = run("blixard", "doctor", **read_variables(doctor.stdout))
    assert doctor.stdout.startswith("Blixard works here: default jobs run"), doctor.stdout

    with serving(**variables) as url:
        done = run("python", "pipeline.py", **variables)
        assert done.stdout == "one, two, three\n", done.stderr
        assert "blixard token create" in fetch(f"{url}/api/v1/jobs")
        token = run("blixard", "token", "create", "me", **variables).stdout.strip()
        jobs = fetch(f"{url}/api/v1/jobs", Authorization=f"Bearer {token}")
        assert "find_longest" in jobs, jobs
    print(json.dumps(sorted(followed)))


if __name__ == "__main__":
    main()
