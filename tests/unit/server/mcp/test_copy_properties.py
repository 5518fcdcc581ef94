"""Random edits on both sides never cost the user an edit.

Each edit appends a unique line, so a file that lacks one of the user's lines has lost that edit.
"""

import pytest

from blixard.errors import Conflict
from tests.seeds import seeded
from tests.unit.server.mcp.local_sandbox import Project, put, read_tree

NAMES = ("a", "b", "src/a", "src/c", "src/deep/d", "new/e")
SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.release) for seed in range(4, 30))]


def edit(random, root, line):
    path = root / random.choice(NAMES)
    if random.random() < 0.2:
        path.unlink(missing_ok=True)
    else:
        put(path, f"{path.read_text() if path.exists() else ''}{line}\n")


def start(tmp_path):
    project = Project(tmp_path)
    for name in NAMES[:4]:
        put(project.host / name, f"user {name}\n")
    project.copy_in()
    return project


def try_copy_out(project, *arguments):
    """Return whether the copy succeeded. A refused one must have changed nothing."""
    before = read_tree(project.host)
    try:
        project.copy_out(*arguments)
    except Conflict:
        assert read_tree(project.host) == before
        return False
    return True


@pytest.mark.parametrize("seed", SEEDS)
def test_copy_out_is_a_three_way_merge(tmp_path, seed):
    random = seeded(seed)
    project = start(tmp_path)
    base = read_tree(project.host)
    for step in range(25):
        edit(random, project.host, f"user {step}")
        edit(random, project.box, f"agent {step}")
        host = read_tree(project.host)
        changes = {name: text for name, text in read_tree(project.box).items() if text != base.get(name)}
        conflicts = [name for name in changes if host.get(name) != base.get(name)]
        assert try_copy_out(project) == (not conflicts)
        if not conflicts:
            assert read_tree(project.host) == host | changes
            base |= changes
        for name in conflicts:
            if name in host:
                project.copy_in(name, f"app/{name}")
                base[name] = host[name]
            else:
                (project.box / name).unlink()


@pytest.mark.parametrize("seed", SEEDS)
def test_two_copies_and_rollbacks_lose_no_edit(tmp_path, seed):
    random = seeded(seed)
    project = start(tmp_path)
    project.copy_in(to="other")
    project.checkpoint()
    deliveries = 0
    for step in range(120):
        copy = random.choice(("app", "other"))
        name = random.choice(NAMES)
        path = project.files.root / copy / name
        action = random.choices(("user", "agent", "in", "out", "checkpoint", "rollback"), (3, 5, 3, 6, 1, 1))[0]
        before = read_tree(project.host)
        if action == "user":
            edit(random, project.host, f"user {step}")
        elif action == "agent":
            put(path, f"{path.read_text() if path.exists() else ''}agent {step}\n")
        elif action == "in":
            project.copy_in(to=copy)
        elif action == "checkpoint":
            project.checkpoint()
        elif action == "rollback":
            project.roll_back()
        else:
            if not try_copy_out(project, copy):
                for each in read_tree(project.files.root / copy):
                    try_copy_out(project, f"{copy}/{each}", each)
            after = read_tree(project.host)
            deliveries += after != before
            for each, text in before.items():
                assert {line for line in text.splitlines() if line.startswith("user")} <= set(after[each].splitlines())
    assert deliveries
