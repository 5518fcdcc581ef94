"""Shell completion of job ids, against a real data directory."""

from blixard.cli.invocation import Invocation
from blixard.cli.main import run_command_line


def test_completion_uses_the_namespace(here, monkeypatch, capsys):
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(here / "data"))
    for line in (
        "namespace add team",
        "submit --id job-default -- true",
        "--namespace team submit --id job-team -- true",
        "--namespace team submit --id other -- true",
    ):
        assert run_command_line(line.split(), Invocation()) == 0

    def complete(line):
        monkeypatch.setenv("_BLIXARD_COMPLETE", "complete_bash")
        monkeypatch.setenv("COMP_WORDS", f"blixard {line}")
        monkeypatch.setenv("COMP_CWORD", str(len(line.split())))
        capsys.readouterr()
        run_command_line([], Invocation())
        return capsys.readouterr().out.split()

    assert complete("logs job") == ["job-default"]
    assert complete("--namespace team logs job") == ["job-team"]
    assert complete("--namespace missing logs job") == []
