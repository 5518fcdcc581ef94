"""Seeded histories of jobs in sequences, on every store.

| File | Responsibility |
|---|---|
| ``model.py`` | The order of each key, its cycles, and the rules. It knows only requests and the states of jobs |
| ``world.py`` | The control plane, which is observed and checked after each operation |
| ``user.py`` | Submissions, retries, cancellations and bulk operations |
| ``worker.py`` | A worker without backends, whose jobs sleep, fail and submit children |
| ``test_sequence_model.py`` | The weights of the actions. Add a new action here |
"""
