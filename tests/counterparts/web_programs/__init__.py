"""Programs that ``web_rig.py`` copies into a project's directory."""
