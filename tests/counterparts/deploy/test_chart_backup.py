"""The chart's backup container, whose script runs here without a container."""

import os
import subprocess
import sys

from tests.counterparts.deploy.chart_rig import NAME, read_example, render


def render_containers(**server):
    values = {"image": "blixard", "server": read_example("Back up every day")["server"] | server}
    return render(values)["StatefulSet", NAME]["spec"]["template"]["spec"]["containers"]


def test_the_backup_is_optional():
    assert len(render_containers(backup={})) == 1


def test_the_backup_has_the_credentials_of_the_server():
    server, backup = render_containers(replicas=3, container={"envFrom": [{"secretRef": {"name": "s3"}}]})
    for key in ("env", "envFrom", "image", "securityContext"):
        assert backup[key] == server[key]
    assert backup["volumeMounts"][:-1] == server["volumeMounts"]


def test_the_script_makes_one_backup_a_day(tmp_path):
    _, backup = render_containers(backup={"claim": "backups", "keep": 2})
    script = backup["args"][0].replace("/backups/", f"{tmp_path}/")
    environment = os.environ | {each["name"]: each["value"] for each in backup["env"]}
    environment |= {"HOSTNAME": "pod", "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data")}
    environment["PATH"] = f"{sys.prefix}/bin:{os.environ['PATH']}"

    def start_pod(day):
        stubs = f'date() {{ echo {day}; }}; sleep() {{ [ "$1" = 300 ] || exit 0; }}\n'
        subprocess.run(["sh", "-c", stubs + script], env=environment, check=True)
        return sorted(path.parent.name[-1] for path in tmp_path.glob("pod/*/manifest.json"))

    assert start_pod(day=1) == []
    subprocess.run(["blixard", "submit", "--", "true"], env=environment, check=True)
    assert [start_pod(day) for day in (1, 1, 2, 3)] == [["1"], ["1"], ["1", "2"], ["2", "3"]]
