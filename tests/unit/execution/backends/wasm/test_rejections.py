"""A module that cannot run is reported with the real cause."""

from __future__ import annotations

import pytest
import wasmtime

from blixard.execution.backends.wasm.compiler import compile_module
from tests.support.wasm import command_component


def compile_text(source, directory):
    (directory / "source").write_bytes(wasmtime.wat2wasm(source))
    with (directory / "source").open("rb") as binary, (directory / "target").open("wb") as target:
        return compile_module(binary.fileno(), target.fileno(), fuel=False)


@pytest.mark.parametrize(
    ("source", "feature"),
    [
        ("(module (func (drop (ref.i31 (i32.const 1)))))", "garbage collection"),
        ("(component (core module (type (struct))))", "garbage collection"),
        ("(module (type (struct)) (memory 1 (pagesize 1)))", "garbage collection and custom page sizes"),
        ("(module (type $f (func)) (type (cont $f)))", "stack switching"),
        ("(module (func try catch_all end))", "legacy_exceptions"),
        ("(module (global (shared i32) (i32.const 0)))", "shared-everything-threads"),
        ("(module (memory 1) (func (memory.discard (i32.const 0) (i32.const 0))))", "memory control"),
        ('(module (import "env" "memory" (memory 1 1 shared)))', "threads"),
        ("(component (type (list u8 4)))", "fixed-length lists"),
        pytest.param(command_component("(i32.const 0)").replace("run@0.2.0", "run@0.3.0"), "run@0.3.0", id="wasi-0.3"),
    ],
)
def test_an_unsupported_feature_is_named(source, feature, tmp_path):
    report = compile_text(source, tmp_path)
    assert feature in report.message
    assert "not supported" in report.message
    assert "validate" not in report.hint


@pytest.mark.parametrize("body", ["$feature i32.add", '(export "feature end-of-file") (export "feature end-of-file")'])
def test_names_in_an_invalid_module_do_not_choose_the_hint(body, tmp_path):
    report = compile_text(f"(module (func {body}))", tmp_path)
    assert "not a valid" in report.message
    assert "wasm-tools validate" in report.hint


@pytest.mark.parametrize("kind", ["v128", "exnref", "(ref func)"])
def test_a_function_with_other_types_than_numbers_compiles(kind, tmp_path):
    report = compile_text(f'(module (func (export "f") (param f64 {kind})))', tmp_path)
    assert report.functions["f"].params == ("f64", "a vector or reference")
