"""What cells offer beyond plain Python: magics, display hooks, structured results and other languages."""
