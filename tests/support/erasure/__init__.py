"""A customer whose jobs have a marker in every field, and the search for those markers."""
