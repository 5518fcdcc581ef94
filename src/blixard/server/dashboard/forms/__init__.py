"""What all forms share: their keys, their edits and their errors."""
