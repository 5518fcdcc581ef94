"""Random histories of jobs with any combination of options, checked against the rules of ``docs/concepts/states.md``.

| File | Responsibility |
|---|---|
| ``functions.py`` | The options and programs that a history draws for its jobs |
| ``machine.py`` | The actions, as Hypothesis rules. Add a new action here |
| ``user.py`` | Submissions, retries and cancellations, through the real services |
| ``neighbor.py`` | A second namespace, which must stay apart |
| ``worker.py``, ``attempt.py`` | Workers without backends, and the job calls of a program |
| ``world.py``, ``store.py`` | The control plane, and the observation of all jobs after each operation |
| ``ledger.py`` | What was requested and what was observed. It predicts nothing |
| ``rules.py`` | The rules, which read only the ledger and the services' replies |
"""
