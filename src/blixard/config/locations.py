"""Default locations of configuration files and data."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

PREFIX = "BLIXARD_"
VARIABLE_ALIASES: Mapping[str, str] = {
    "BLIXARD_SERVER": "server.url",
    "BLIXARD_TOKEN": "server.token",
    "BLIXARD_NAMESPACE": "server.namespace",
    "SKIP_VM_MANAGER": "vm.skip",
}
"""Environment variables that set a key without a section prefix."""
CONFIG_FILE = "CONFIG_FILE"
"""The environment variable that points to a configuration file."""
OWN_FILE = "blixard.toml"
"""The name of Blixard's configuration file, in the working directory or the user's configuration directory."""
SHARED_FILES = ("config/default.toml", "config.toml")
"""File names that other programs also use. Such a file is read only if it sets a Blixard key."""


def is_setting_variable(variable: str) -> bool:
    """Return whether an environment variable is a Blixard setting, or could be a misspelled one."""
    return variable.startswith(PREFIX) or variable in VARIABLE_ALIASES


def user_config_file(environment: Mapping[str, str]) -> str | None:
    """Return the user's configuration file, such as ~/.config/blixard/blixard.toml, or None if there is no home."""
    home = environment.get("USERPROFILE" if sys.platform == "win32" else "HOME", "")
    directories = (environment.get("XDG_CONFIG_HOME", ""), os.path.join(home, ".config"))
    return next(
        (os.path.join(directory, "blixard", OWN_FILE) for directory in directories if os.path.isabs(directory)), None
    )


def platform_data_dir() -> str:
    """Return the platform's directory for user data, such as ~/.local/share/blixard."""
    if sys.platform == "linux":  # Avoid importing platformdirs, which takes a tenth of a command's run time.
        home = os.environ.get("XDG_DATA_HOME", "").strip() or "~/.local/share"
        directory = os.path.expanduser(os.path.join(home, "blixard"))
        # HOME may be unset and the user missing from /etc/passwd. Containers use / in that case.
        return "/.local/share/blixard" if directory.startswith("~") else directory
    import platformdirs

    return platformdirs.user_data_dir("blixard", appauthor=False)
