"""The sizes that decide whether blobs travel together."""

from blixard.domain.rules.limits import KIB, MIB

SMALL_BLOB_BYTES = 128 * KIB
"""Up to this size, sending a blob takes about as long as asking whether the server has it, so it travels in a batch."""
MAX_BLOB_BATCH_BYTES = 1 * MIB
"""The body of one upload of several blobs. By default, nginx refuses a larger one."""
