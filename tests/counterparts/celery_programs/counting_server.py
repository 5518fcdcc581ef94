"""Runs ``blixard``, and appends a byte to the file ``commits`` for each commit of its store."""

from pathlib import Path

import apsw

from blixard.cli.main import main

with Path("commits").open("ab", buffering=0) as commits:
    apsw.connection_hooks.append(lambda connection: connection.set_commit_hook(lambda: not commits.write(b"x")))
    main()
