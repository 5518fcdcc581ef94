"""The backend of installed apps. See DESIGN.md."""
