"""Copies the package for Python 3.14, the newest that conda-forge has for Windows. It lacks only ``lazy`` imports."""

import ast
import shutil
from pathlib import Path


class ImportAtUse(ast.NodeTransformer):
    """Replaces each use of a lazily imported name with an expression that imports it."""

    def __init__(self, imports):
        self._imports = imports

    def visit_Name(self, node):
        is_use = isinstance(node.ctx, ast.Load) and node.id in self._imports
        return ast.parse(self._imports[node.id], mode="eval").body if is_use else node

    def visit_FunctionDef(self, node):
        inside = list(ast.walk(node))
        local = {each.arg for each in inside if isinstance(each, ast.arg)}
        local |= {each.id for each in inside if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
        visible = {name: expression for name, expression in self._imports.items() if name not in local}
        return ImportAtUse(visible).generic_visit(node)

    def visit_AsyncFunctionDef(self, node):
        return self.visit_FunctionDef(node)


def translate(source):
    tree = ast.parse(source)
    lazy = [node for node in tree.body if getattr(node, "is_lazy", False)]
    imports = {}
    for node in lazy:
        for alias in node.names:
            if isinstance(node, ast.ImportFrom):
                expression = f"__import__({node.module!r}, fromlist=[{alias.name!r}]).{alias.name}"
            else:
                expression = f"__import__({alias.name!r}, fromlist={['*'] if alias.asname else []})"
            imports[alias.asname or alias.name.partition(".")[0]] = expression
    tree.body = [node for node in tree.body if node not in lazy]
    return ast.unparse(ImportAtUse(imports).visit(tree)) if lazy else source


def copy_without_lazy_imports(source: Path, target: Path) -> Path:
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    for path in target.rglob("*.py"):
        path.write_text(translate(path.read_text()))
    return target
