"""Starts the agent as the guest's PID 1. Installed in the image as /opt/blixard/lib/start_agent.py.

Python runs with ``-S``, which cuts its startup time by a third, so the package directories are added here: first the
agent's dependencies, then the packages that the image provides for jobs.
"""

import sys

if __name__ == "__main__":  # never on import: the agent reconfigures the machine it runs on
    sys.path[1:1] = ["/opt/blixard/site-packages"]

    import glob
    import runpy
    import site

    for directory in (*glob.glob("/usr/local/lib/python3.*/dist-packages"), "/usr/lib/python3/dist-packages"):
        site.addsitedir(directory)

    runpy.run_module("blixard.execution.guest.agent", run_name="__main__", alter_sys=True)
