"""Installed apps, whose jobs run in long-lived processes of the application itself."""
