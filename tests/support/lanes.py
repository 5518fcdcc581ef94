"""Check the tables and sums that triggers derive for claims against the jobs."""

from blixard.core.storage.database import Statement

DERIVED = {
    "SELECT id, leased FROM limit_keys WHERE leased <> 0": """
        SELECT key_id, count(*) FROM jobs JOIN class_limits USING (class_id)
        WHERE state IN ('claimed', 'in_progress') GROUP BY 1""",
    "SELECT namespace, queue, state, sum(n) FROM queue_counts WHERE n <> 0 GROUP BY 1, 2, 3": """
        SELECT p.namespace, queue, state, count(*) FROM jobs JOIN placement_classes AS p ON p.id = class_id
        GROUP BY 1, 2, 3""",
    "SELECT class_id, key_id FROM class_limits WHERE has_pending": """
        SELECT class_id, key_id FROM jobs JOIN class_limits USING (class_id) WHERE state = 'pending'""",
    "SELECT key_id, seq FROM held_places": "SELECT key_id, seq FROM holding_runs JOIN class_limits USING (class_id)",
    "SELECT class_id, head FROM due_classes WHERE head OR class_id IN (SELECT class_id FROM jobs WHERE is_ready)": """
        SELECT class_id, iif(
            lane_key IS NULL, 0,
            first_value(seq) OVER (PARTITION BY class_id ORDER BY run_at - priority * 600000000, seq)
        ) FROM jobs JOIN placement_classes AS p ON p.id = class_id WHERE is_ready""",
    "SELECT lane, share, head FROM due_shares": """
        SELECT lane, share, first_value(head) OVER (PARTITION BY lane, share ORDER BY place, head)
        FROM due_classes WHERE wake_at = 0""",
}


async def check_lanes(database):
    for derived, definition in DERIVED.items():
        stored = await database.read(Statement(name="derived", sql=derived))
        expected = await database.read(Statement(name="definition", sql=definition))
        assert set(map(tuple, stored)) == set(map(tuple, expected)), derived
