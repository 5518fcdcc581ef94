"""What a run of ``test_lost_disks.py`` does to a cluster. The dimensions are drawn independently."""

from __future__ import annotations

import random
from dataclasses import dataclass

DAMAGES = {
    "store": "store",
    "log": "store/logs",
    "database": "store/state_machine/db",
    "directory": "*",
    "rollback": "",
    "rollback and store": "store",
}
"""Each type of damage, with the files that it deletes."""
NEEDS_READMISSION = ("store", "log", "rollback and store")
STEPS = ("removed", "renumbered", "moved aside", "saved", "joined", "promoted")
VICTIMS = ("leader", "follower", "learner", "readmitted")
OTHERS = ("healthy", "one down", "one paused", "one cut off", "one lacks writes", "all down")


@dataclass(frozen=True)
class Loss:
    """Damage to a disk. ``interruption`` has a step of the readmission, and the node that is killed after it."""

    damage: str
    victim: str
    others: str
    rebuilds: bool = False
    longest_gap: float = 0.0
    interruption: tuple[str, str] | None = None


@dataclass(frozen=True)
class Fork:
    """Rollbacks that leave acknowledged jobs on one node only. ``branch`` compares its history with the majority's."""

    branch: str
    minority: str
    is_loaded: bool = False
    rebuilds: bool = False


@dataclass(frozen=True)
class Plan:
    """``rollback`` comes last, because a node that keeps a rolled-back store may lose acknowledged jobs."""

    losses: tuple[Loss, ...] = ()
    rollback: Loss | Fork | None = None
    nodes: int = 3
    age: int = 0
    has_snapshot: bool = False
    old_nodes: int = 0


def draw_plan(chance: random.Random) -> Plan:
    nodes = chance.choice([3, 3, 3, 5])
    victims = ["node 1", "two" if nodes == 5 else chance.choice(VICTIMS)]
    if "readmitted" not in victims:
        chance.shuffle(victims)
    damages = [name for name in DAMAGES if name != "rollback"]
    losses = tuple(_draw_loss(chance, chance.choice(damages), victim) for victim in victims)
    rollback = _draw_loss(chance, "rollback", chance.choice(["leader", "follower"]))
    fork = Fork(
        branch=chance.choice(["shorter", "equal", "longer"]),
        minority=chance.choice(["returns", "follows", "leads"]),
        is_loaded=chance.random() < 0.5,
        rebuilds=chance.random() < 0.5,
    )
    return Plan(
        losses=losses,
        rollback=chance.choice([rollback, fork, fork]),
        nodes=nodes,
        age=chance.choice([0, 1_200]),
        has_snapshot=chance.random() < 0.5,
        old_nodes=chance.choice([0, 0, 1, 2]),
    )


def _draw_loss(chance: random.Random, damage: str, victim: str) -> Loss:
    interruption = (chance.choice(STEPS), chance.choice(["victim", "leader"]))
    return Loss(
        damage=damage,
        victim=victim,
        others=chance.choice(OTHERS),
        rebuilds=chance.random() < 0.5,
        longest_gap=chance.choice([0.0, 3.0, 10.0]),
        interruption=interruption if damage in NEEDS_READMISSION and chance.random() < 0.7 else None,
    )
