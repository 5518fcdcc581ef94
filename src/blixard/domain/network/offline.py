"""Helpers for jobs without network access: make installers fail fast, and recognize their errors."""

from __future__ import annotations

import re

from blixard.domain.grants import Grants
from blixard.domain.network.host import PIP

PROXY_NOTICE = "--allow-host connects directly and does not use HTTPS_PROXY or HTTP_PROXY"
"""Added to a job's stderr when a worker that has a proxy cannot reach an allowed host."""
_FEW_RETRIES = {"PIP_RETRIES": "1", "UV_HTTP_RETRIES": "0"}
"""pip needs one retry, or it does not print the cause of the failure."""
_SHORT_BACKOFF = {"npm_config_fetch_retry_mintimeout": "100", "npm_config_fetch_retry_maxtimeout": "1000"}
_NETWORK_ERROR = re.compile(
    r"\[Errno (?:101|113|-2|-3|-5)\]|Network is unreachable|[Nn]ame resolution|Name or service not known|"
    r"nodename nor servname|getaddrinfo (?:failed|EAI_AGAIN|ENOTFOUND)|No address associated with hostname|"
    r"[Cc]ould not resolve|unable to resolve|Temporary failure resolving|bad address '"
)


def fail_fast_environment(grants: Grants) -> dict[str, str]:
    """Return environment variables that make package installers fail fast instead of retrying for up to a minute."""
    if grants.network:
        return {}
    return _SHORT_BACKOFF if PIP in grants.hosts else {**_SHORT_BACKOFF, **_FEW_RETRIES}


def has_network_error(output: str) -> bool:
    """Return whether the output contains a DNS or unreachable-network error."""
    return _NETWORK_ERROR.search(output) is not None
