"""The code that runs inside a persistent sandbox, and its messages to and from the host."""
