"""Templates, snapshots and forks with E2B's client. Arguments: a base image, and a command that sets apt's sources."""

import os
import random
import sys
from pathlib import Path

import httpx
from e2b import BuildException, SandboxException, Template, wait_for_file
from e2b_code_interpreter import Sandbox


def template():
    return Template(file_context_path=".")


def check_system_packages(base, use_repository):
    Path("my site").mkdir()
    Path("my site/page").write_text("page\n")
    Path("run.sh").write_text("echo script\n")
    steps = (
        template()
        .from_image(base)
        .run_cmd(use_repository, user="root")
        .apt_install("greeter")
        .copy("run.sh", "bin/start", mode=0o755)
        .set_envs({"WHO": 'a "user"', "PATH": "/home/user/bin:$PATH"})
        .set_workdir("/app")
        .copy("my site", "site")
        .run_cmd(["[[ $PWD == /app ]]", "echo $WHO > who", "start >> who"])
        .run_cmd(["sudo mkdir /data", "chown user:user /data", "echo export PROFILE=read > /etc/profile.d/a.sh"])
    )
    logs = []
    Template.build(steps, "system", on_build_logs=lambda entry: logs.append(entry.message))
    assert any("sudo, curl and git are added only if" in line for line in logs), logs
    with Sandbox.create("system") as box:
        shown = box.commands.run(
            "greet; cat /app/who /app/site/page; ~/bin/start; touch ~/bin/writable site/writable"
        ).stdout
        assert shown == 'hello from greeter\na "user"\nscript\npage\nscript\n', shown
    steps = (
        template()
        .from_template("system")
        .set_user("app")
        .run_cmd("echo $WHO $PWD $PROFILE $HOME | tee ~/a > inherited")
    )
    server = "[ -z $FAIL ] || { echo broken; exit 3; }; touch /tmp/up; python3 -m http.server 8000"
    steps = steps.pip_install("tool==1.0").pip_install("tool==2.0").set_start_cmd(server, wait_for_file("/tmp/up"))
    Template.build(steps, "derived")
    try:
        failure = Sandbox.create("derived", envs={"FAIL": "1"}).sandbox_id
    except SandboxException as error:
        failure = str(error)
    assert "start command failed: exit status 3" in failure, failure
    with Sandbox.create("derived", lifecycle={"on_timeout": "pause", "auto_resume": True}) as box:
        assert box.commands.run("greet; ~/bin/start; rm /tmp/up").stdout == "hello from greeter\nscript\n"
        box.pause()
        page = httpx.get(f"{os.environ['E2B_API_URL']}/inherited", headers={"Host": box.get_host(8000)}, timeout=60)
        assert page.text == 'a "user" /app read /home/app\n', page.text
        box.files.write("/app/new", "kept")
        with box.fork()[0] as fork:
            assert fork.commands.run("pwd -P; cat new /tmp/up").stdout == "/app\nkept"
        assert box.run_code("import tool; print(tool.VERSION)").logs.stdout == ["2.0\n"]
        assert box.run_code("import os; os.getcwd()", context=box.create_code_context(cwd="/root")).text == "/root"


def check_dockerfile(base):
    steps = f"FROM {base}\nRUN greet && grep 'install .* sudo curl git' /var/log/apt/history.log\n"
    Template.build(template().from_dockerfile(steps + 'USER app\nRUN id app\nCMD ["bash"]'), "dockerfile")
    with Sandbox.create("dockerfile") as box:
        assert box.commands.run("greet").stdout == "hello from greeter\n"


def check_snapshots_and_forks():
    assert not Template.exists("tools")
    Template.build(template().from_template("base").pip_install(["tool<2"]), "tools")
    assert Template.exists("tools")
    with Sandbox.create("tools", envs={"MODE": "fast"}) as box:
        box.files.write("notes", "one")
        snapshot = box.create_snapshot().snapshot_id
        forks = box.fork(count=2)
        for fork in forks:
            assert fork.commands.run("cat notes; echo $MODE; echo two > notes").stdout == "onefast\n"
            assert fork.kill()
        assert (len(forks), box.files.read("notes")) == (2, "one")
    assert [each.snapshot_id for each in Sandbox.list_snapshots().next_items()] == [snapshot]
    with Sandbox.create(snapshot) as box:
        assert box.run_code("import tool; print(tool.VERSION, open('notes').read())").logs.stdout == ["1.0 one\n"]
    assert [Sandbox.delete_snapshot(snapshot) for _ in range(2)] == [True, False]


def check_tags():
    Template.build(template().from_template("base").pip_install("tool==1.0"), "tagged:v1", tags=["stable"])
    Template.build(template().from_template("tagged:stable").pip_install("tool==2.0"), "tagged:v2")
    Template.assign_tags("tagged:v2", "default")
    Template.remove_tags("tagged", "v1")
    assert [each.tag for each in Template.get_tags("tagged")] == ["default", "stable", "v2"]
    for name, version in (("tagged", "2.0"), ("tagged:stable", "1.0")):
        with Sandbox.create(name) as box:
            assert box.run_code("import tool; tool.VERSION").text == version
    Template.delete("tagged")
    assert not Template.exists("tagged")


def check_refusals(base):
    Path("large").write_bytes(random.Random(0).randbytes(70_000))
    for steps, name, message in (
        (template().from_template("base").pip_install("missing"), "bad", "missing was not found"),
        (template().from_template("base").apt_install("jq"), "bad", "only pip_install"),
        (template().from_template("unknown"), "bad", "no template 'unknown'"),
        (template().from_template("base"), "bad:v/1", "not a valid tag"),
        (template().from_template("base").set_start_cmd("serve", "true"), "bad", "only pip_install"),
        (template().from_image(base, "name", "password"), "bad", "registry credentials"),
        (template().from_image(base).run_cmd("true", user="ghost"), "bad", "no user ghost"),
        (template().from_image(base).copy("large", "/"), "bad", "limited to 64 KiB"),
    ):
        try:
            Template.build(steps, name)
            refusal = "accepted"
        except BuildException as error:
            refusal = str(error)
        assert message in refusal, (message, refusal)
    assert not Template.exists("bad")


if __name__ == "__main__":
    globals()[f"check_{sys.argv[1]}"](*sys.argv[2:])
