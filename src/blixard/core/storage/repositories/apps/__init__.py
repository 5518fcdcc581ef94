"""What the store knows about apps: their deployed functions and their outboxes."""
