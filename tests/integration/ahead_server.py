"""A server whose clock is ahead by the seconds in the file that ``TEST_SECONDS_AHEAD`` names."""

import os
import sys
import time
from pathlib import Path

from blixard.core.services.clock import SystemClock
from tests.integration import serve_rig

if __name__ == "__main__":
    ahead = Path(os.environ.pop("TEST_SECONDS_AHEAD"))
    SystemClock.now = lambda _: time.time_ns() // 1_000 + int(ahead.read_text()) * 1_000_000
    sys.exit(serve_rig.main())
