"""The shells' completion scripts and their installation. ``completion_protocol.py`` answers their requests."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import click
lazy import shellingham  # type: ignore[import-untyped]  # no type stubs

from blixard.cli.output import print_line

_BASH = """\
_blixard_completion() {
    local word
    COMPREPLY=()
    while IFS= read -r word; do
        COMPREPLY+=("$word")
    done < <(env _BLIXARD_COMPLETE=complete_bash COMP_WORDS="${COMP_WORDS[*]}" COMP_CWORD="$COMP_CWORD" "$1")
}
complete -o default -F _blixard_completion blixard"""
_ZSH = """\
#compdef blixard
_blixard_completion() {
    eval "$(_BLIXARD_COMPLETE=complete_zsh _TYPER_COMPLETE_ARGS="${words[1,CURRENT]}" command blixard)"
}
compdef _blixard_completion blixard
# zsh loads an installed script at the first Tab, which needs an answer too.
if [[ $funcstack[1] == _blixard ]]; then _blixard_completion; fi"""
_FISH = """\
function __blixard_complete --argument-names action
    set --local line (commandline --current-process --cut-at-cursor)
    env _BLIXARD_COMPLETE=complete_fish _TYPER_COMPLETE_FISH_ACTION=$action _TYPER_COMPLETE_ARGS="$line" blixard
end
complete -c blixard --no-files --condition '__blixard_complete is-args' --arguments '(__blixard_complete get-args)'"""
_POWERSHELL = """\
Register-ArgumentCompleter -Native -CommandName blixard -ScriptBlock {
    param($word, $command)
    try {
        $Env:_BLIXARD_COMPLETE = 'complete_powershell'
        $Env:_TYPER_COMPLETE_ARGS = "$command"
        $Env:_TYPER_COMPLETE_WORD_TO_COMPLETE = $word
        foreach ($line in blixard) {
            $value, $description = $line -split ':::', 2
            [Management.Automation.CompletionResult]::new($value, $value, 'ParameterValue', $description)
        }
    } finally {
        Remove-Item Env:_BLIXARD_COMPLETE, Env:_TYPER_COMPLETE_*
    }
}"""
SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH, "powershell": _POWERSHELL, "pwsh": _POWERSHELL}


def show_completion() -> None:
    """Print the completion script for the shell that started this process."""
    print_line(SCRIPTS[_detect_shell()])


def install_completion() -> None:
    """Install the completion script for the shell that started this process. Repeating this changes nothing."""
    shell = _detect_shell()
    home = Path.home()
    match shell:
        case "bash":
            path = home / ".bash_completions/blixard.sh"
            _write_script(path, _BASH)
            escaped = str(path).replace("'", r"'\''")
            _append_once(home / ".bashrc", f"source '{escaped}'")
        case "zsh":
            path = home / ".zfunc/_blixard"
            _write_script(path, _ZSH)
            _append_once(home / ".zshrc", "fpath+=~/.zfunc; autoload -Uz compinit; compinit")
        case "fish":
            path = home / ".config/fish/completions/blixard.fish"
            _write_script(path, _FISH)
        case _:
            path = _find_powershell_profile(shell)
            _append_once(path, _POWERSHELL)
    print_line(f"{shell} completion installed in {path}")
    print_line("Open a new terminal to use it.")
    if shell == "powershell":  # By default, Windows PowerShell runs no scripts, including the profile.
        print_line("If scripts are disabled, run: Set-ExecutionPolicy RemoteSigned -Scope CurrentUser")


def _detect_shell() -> str:
    try:
        shell: str = shellingham.detect_shell()[0]
    except shellingham.ShellDetectionFailure:
        shell = Path(os.environ.get("SHELL", "")).name
    if shell not in SCRIPTS:
        raise click.ClickException(
            f"completion is not available for {shell or 'this shell'}; use bash, zsh, fish or PowerShell"
        )
    return shell


def _find_powershell_profile(shell: str) -> Path:
    command = "[Console]::OutputEncoding = [Text.Encoding]::UTF8; $PROFILE"
    output = subprocess.check_output([shell, "-NoProfile", "-Command", command], encoding="utf-8-sig")
    return Path(output.strip())


def _write_script(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(f"{script}\n".encode())


def _append_once(path: Path, text: str) -> None:
    """Append text to a shell's startup file, which need not be UTF-8, unless the file already contains it."""
    data = os.fsencode(text)
    if path.exists() and data in path.read_bytes():
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(b"\n" + data + b"\n")
