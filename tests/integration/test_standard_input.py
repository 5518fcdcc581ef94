"""Standard input of `blixard run`, with the shell and the programs that people really use."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import wasmtime

from tests.support.terminal import PROGRAM, Terminal, serve

PATIENCE = 300.0
"""Seconds for one script on a loaded machine."""
pytestmark = pytest.mark.timeout(PATIENCE + 60)


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """Return a terminal whose commands go through a server: no worker has to start for each of them."""
    terminal = Terminal(tmp_path)
    terminal.environment["PATH"] = f"{Path(PROGRAM).parent}:{terminal.environment['PATH']}"
    serve(terminal)
    yield terminal
    terminal.close()


def run(terminal: Terminal, script: str) -> tuple[str, str]:
    """Run a script which the shell reads from its standard input, so that its commands inherit the same pipe."""
    done = subprocess.run(
        ["bash", "-s"], input=script, text=True, capture_output=True, check=False,
        cwd=terminal.directory, env=terminal.environment, timeout=PATIENCE,
    )  # fmt: skip
    return done.stdout, done.stderr


ECHO = """
(module
  (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func (export "_start")
    (i32.store (i32.const 0) (i32.const 16))
    (i32.store (i32.const 4) (i32.const 100))
    (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 4)))
    (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))))
"""
"""A WASI module that writes up to 100 bytes of its standard input."""


def test_what_is_piped_or_redirected_reaches_the_job(terminal: Terminal) -> None:
    (terminal.directory / "echo.wasm").write_bytes(wasmtime.wat2wasm(ECHO))
    out, err = run(
        terminal,
        r"""
        mkdir src && echo content > src/file && tar cf src.tar src
        echo 'import sys; print("lines", sum(1 for _ in sys.stdin))' > count.py
        echo 'def count(): import sys; return len(sys.stdin.read())' > f.py
        printf 'a\nb\n' | blixard run --isolation minimal count.py
        printf 'a\nb\n' | blixard --data-dir alone run f.py:count
        echo module | blixard run echo.wasm
        blixard run -- tar xvf - < src.tar
        yes | blixard run -- head -1
        yes '' | head -c 40000000 | blixard run -- sh -c 'wc -c < /dev/stdin'
        { read -r first; blixard run -- cat; read -r second; echo "$first then $second"; } \
            < <(printf 'one\ntwo\n') 2> hint
        printf 'three\nfour\n' > list
        { read -r first; blixard run -- cat; read -r second; echo "$first then $second"; } < list
        grep -o -- --stdin hint
        blixard run -- wc -c <&-
        printf '#!/bin/sh\nblixard run -- cat\n' > wrapper && chmod +x wrapper
        echo "by a script" | ./wrapper
        echo "by a shell" | sh -eo noglob -c 'blixard run -- cat; true'
        echo "behind a lock" | flock lock ./wrapper
        printf 'a\nb\n' | while read -r line; do echo "$line" && ./wrapper; done 2> /dev/null
        printf 'blixard run -- cat\necho c\n' | sh 2> /dev/null
        """,
    )
    assert out.splitlines() == [
        "lines 2", "4", "module", "src/", "src/file", "y", "40000000", "one then two", "four",
        "three then four", "--stdin", "0",
        "by a script", "by a shell", "behind a lock", "a", "b", "c",
    ], err  # fmt: skip


def test_a_job_that_is_tried_again_reads_the_same_and_submit_keeps_what_it_is_told_to(terminal: Terminal) -> None:
    out, err = run(
        terminal,
        r"""
        mkdir marks
        job='cat; mkdir $0/begun && exit 1; exit 0'
        printf 'a\n' | blixard run --retries 1 --retry-delay 0s --allow-write marks -- sh -c "$job" $PWD/marks
        printf 'kept\n' | blixard -q submit --id kept --stdin -- cat
        printf 'lost\n' | blixard -q submit --id deaf -- wc -c
        again=$(blixard rerun kept)
        blixard -q wait kept deaf $again > /dev/null
        for job in kept deaf $again; do blixard logs $job; done
        """,
    )
    assert out.splitlines() == ["a", "a", "kept", "deaf", "kept", "0", "kept"], err
