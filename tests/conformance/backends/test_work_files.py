"""The new files of a job's working directory, and the links in its output directory, on every backend."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.files.output_files import WORK_FILES
from blixard.execution.backends.files.output_links import format_link_placeholder
from tests.passing_time import let_time_pass

from .harness import Capability, Rig, left

pytestmark = pytest.mark.requires(Capability.OUTPUT_DIRECTORY)
WRITE = "import os\ndef write(name):\n    with open(name, 'w') as file: file.write(name)\n"


def keeping(execution: Execution) -> Execution:
    return msgspec.structs.replace(execution, keeps_work_files=True)


def stashed(*names: str) -> dict[str, bytes]:
    return {f"{WORK_FILES}/{name}": name.encode() for name in names}


def read_targets(execution: Execution) -> dict[str, str]:
    paths = (path for path in Path(str(execution.output)).iterdir() if path.is_symlink())
    return {path.name: str(path.readlink().relative_to(format_link_placeholder(""))) for path in paths}


@pytest.mark.every_level
async def test_new_files_are_kept_without_inputs_and_temporary_files(rig: Rig) -> None:
    source = WRITE + (
        "os.makedirs('plots/new'); os.mkdir('.cache')\n"
        "for name in ('model', 'plots/new/a', 'data/clean', 'out/report', '.cache/x', 'a.tmp'): write(name)\n"
        "for name in ('tmpk2_4xw9z', 'tmp.Ab3dEf6hIj', 'tmpl_report.html', 'uv.lock'): write(name)"
    )
    execution = keeping(rig.program(source, inputs={"data/raw": b"words", "more": b"words"}))
    outcome, observer = await rig.run(execution)
    kept = stashed("model", "plots/new/a", "data/clean", "tmpl_report.html", "uv.lock")
    assert left(execution, outcome) == {"report": b"out/report", **kept}
    assert (outcome.kind, observer.stderr) == (OutcomeKind.COMPLETED, "")


@pytest.mark.any_payload
async def test_other_files_are_named_even_beside_output_files(rig: Rig) -> None:
    execution = rig.program(WRITE + "write('out/report'); write('token')")
    outcome, _ = await rig.run(execution)
    assert left(execution, outcome) == {"report": b"out/report"}
    assert outcome.not_kept is not None
    assert outcome.not_kept.files == ("token",)


@pytest.mark.any_payload
async def test_new_files_survive_a_timeout_and_a_deleted_output_directory(rig: Rig) -> None:
    source = WRITE + "os.rmdir('out'); write('model'); print('ready', flush=True)\nwhile True: pass"
    execution = keeping(rig.program(source, timeout=600))
    running = rig.begin(execution)
    await running.observer.wait_for_output("ready")
    let_time_pass(600)
    outcome = await running.end()
    assert (outcome.kind, left(execution, outcome)) == (OutcomeKind.TIMED_OUT, stashed("model"))


@pytest.mark.any_payload
async def test_a_file_over_the_limits_does_not_fail_the_job(rig: Rig) -> None:
    source = WRITE + "write('model')\nwith open('huge', 'wb') as file:\n"
    source += "    try: file.truncate(1 << 40)\n    except OSError: os.remove('huge'); print('refused')"
    execution = keeping(rig.program(source))
    outcome, observer = await rig.run(execution)
    assert (outcome.kind, left(execution, outcome)) == (OutcomeKind.COMPLETED, stashed("model"))
    assert ("not kept: huge (" in observer.stderr) != ("refused" in observer.stdout)


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_each_function_keeps_its_own_files(rig: Rig) -> None:
    source = WRITE + (
        "def job(n):\n    assert os.listdir() == ['out'] and not os.listdir('out')\n"
        "    if n % 2: write(str(n))\n    if n == 5: write('out/report')\n    return os.getpid()\n"
    )
    for number in range(8):
        execution = keeping(rig.function(source, number))
        outcome, observer = await rig.run(execution)
        expected = stashed(str(number)) if number % 2 else {}
        assert left(execution, outcome) == expected | ({"report": b"out/report"} if number == 5 else {})
        assert outcome.kind is OutcomeKind.COMPLETED
        assert number == 5 or observer.stderr == "", "the file has cost a warm process"


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_files_of_an_import_stay_for_later_jobs(rig: Rig) -> None:
    source = WRITE + "write('table')\ndef job():\n    return open('table').read()\n"
    execution = keeping(rig.function(source))
    outcome, observer = await rig.run(execution)
    assert left(execution, outcome) == ({} if "not kept: table (" in observer.stderr else stashed("table"))
    outcome, observer = await rig.run(keeping(rig.function(source)))
    assert (outcome.kind, observer.stderr) == (OutcomeKind.COMPLETED, "")


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.any_payload
@pytest.mark.every_level
async def test_links_are_replaced_by_the_names_of_their_targets(rig: Rig) -> None:
    source = WRITE + (
        "os.mkdir('out/9'); write('out/9/a')\n"
        "links = {'near': '9/a', 'best': '9', 'through': 'best/a', 'chain': 'near', 'around': '../out/9/a',\n"
        "    'absolute': os.environ['BLIXARD_OUTPUT'] + '/9/a', 'loop': 'loop/x', 'host': '/etc/passwd'}\n"
        "for name, text in links.items(): os.symlink(text, 'out/' + name)"
    )
    execution = rig.program(source)
    await rig.run(execution)
    found = read_targets(execution)
    assert found.pop("loop") != "9/a"
    targets = dict.fromkeys(("near", "through", "chain", "around", "absolute"), "9/a") | {"best": "9", "host": "."}
    assert found == targets


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.any_payload
@pytest.mark.guard
@pytest.mark.parametrize("link", ["plain", f"out/{WORK_FILES}", "out"])
async def test_no_link_leads_out_of_the_working_directory(rig: Rig, root: Path, link: str) -> None:
    host = root / f"host-{len(link)}"
    host.mkdir()
    (host / "secret").write_text("of the host")
    source = WRITE + f"write('model'); os.symlink({str(host / 'secret')!r}, 'file')\n"
    source += f"if {link == 'out'}: os.rmdir('out')\nos.symlink({str(host)!r}, {link!r})"
    execution = keeping(rig.program(source))
    outcome, observer = await rig.run(execution)
    assert outcome.kind is OutcomeKind.COMPLETED
    assert [path.name for path in host.iterdir()] == ["secret"]
    assert left(execution, outcome) == ({} if "not kept: model (" in observer.stderr else stashed("model"))


@pytest.mark.requires(Capability.FILES_PRIVATE, Capability.SIGNALS)
@pytest.mark.any_payload
@pytest.mark.guard
@pytest.mark.parametrize("target", ["moved", "out/moved"])
async def test_a_granted_file_is_not_kept_after_its_mount_has_moved(rig: Rig, root: Path, target: str) -> None:
    project = root / f"project-{len(target)}"
    (project / "data/inner").mkdir(parents=True)
    (project / "data/inner/secret").write_text("of the host")
    grants = Grants(read=(str(project / "data/inner"),), here=str(project))
    execution = keeping(rig.program(WRITE + f"os.rename('data', {target!r}); write('model')", grants=grants))
    outcome, observer = await rig.run(execution)
    assert outcome.kind is OutcomeKind.COMPLETED, observer.stderr
    assert left(execution, outcome) == stashed("model")
