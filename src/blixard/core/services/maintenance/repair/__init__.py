"""Give a cluster node the blobs and logs that it missed while it was down or before it joined."""
