"""Hints for what a program takes from its host: environment variables, and configuration and caches in its home.

A hint names a variable or a path, and never contains a value.
"""

from __future__ import annotations

import os
import re
import shlex
from pathlib import PurePosixPath

from blixard.domain.requirements import Isolation
from blixard.domain.spec import JobSpec
from blixard.execution.backends.access import find_home_links
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.backends.sandbox.path_hints import find_paths, reports_missing_file
from blixard.execution.backends.sandbox.plan import HOME

_NAME = r"""[`'"]?\$?\b(?P<name>[A-Z][A-Z0-9_]{2,63})\b[`'"]?"""
_VARIABLE = r"(?i:env(?:ironment)?[ _-]?var(?:iable)?)"
_UNSET = r"(?i:not (?:set|defined|found|present)|unset|undefined|missing|required|must be (?:set|defined))"
_NO_VARIABLE = tuple(
    re.compile(pattern)
    for pattern in (
        r"""(?:"<frozen os>"|/os\.py"), line \d+, in __getitem__\s+(?:raise .*\s+)?KeyError: '(?P<name>\w+)'""",
        rf"{_NAME}: (?:unbound variable|parameter (?:null or )?not set)",
        rf"{_VARIABLE}:? {_NAME} (?:is |was )?{_UNSET}",
        rf"{_NAME} {_VARIABLE} (?:is |was )?{_UNSET}",
        rf"(?i:missing|required|set(?:ting)?(?: the)?) {_VARIABLE}:? {_NAME}",
        rf"(?i:missing|set(?:ting)?)(?: the)? {_NAME} {_VARIABLE}",
    )
)
"""How Python, shells and libraries report a missing environment variable."""
_CREDENTIAL = re.compile("KEY|TOKEN|SECRET|PASSWORD")
_SHARED_DIRECTORIES = (".cache", ".config", ".local", ".local/share", ".local/state")
"""Directories in which many programs keep their files, so that a hint must not suggest granting a whole one."""
_KNOWN_PROGRAMS = tuple(
    (re.compile(pattern), hint)
    for pattern, hint in (
        (
            r"LocalEntryNotFoundError|OfflineModeIsEnabled|couldn't connect to 'https://huggingface\.co",
            (
                "the job does not see the host's Hugging Face cache; send the model's directory with --input (in "
                "Python: input={'model': snapshot_download(NAME)}), and load it from that path"
            ),
        ),
        (
            r"Unable to locate credentials",
            (
                "the job does not see the host's AWS credentials; pass them with --secret AWS_ACCESS_KEY_ID and "
                "--secret AWS_SECRET_ACCESS_KEY, or grant --allow-read ~/.aws"
            ),
        ),
        (
            r"You must specify a region",
            (
                "the job does not see the host's AWS configuration; pass --env AWS_DEFAULT_REGION, or grant "
                "--allow-read ~/.aws/config"
            ),
        ),
        (
            r"default credentials were not found|could not find default credentials",
            "the job does not see the host's Google Cloud credentials; grant --allow-read ~/.config/gcloud",
        ),
        (
            r"Invalid kube-config file|no configuration has been provided",
            "the job does not see the host's Kubernetes configuration; grant --allow-read ~/.kube/config",
        ),
        (
            r"Please tell me who you are|unable to auto-detect email address",
            "the job does not see the host's Git configuration; grant --allow-read ~/.gitconfig",
        ),
        (
            r"Host key verification failed",
            "the job does not see the host's known SSH servers; grant --allow-read ~/.ssh/known_hosts",
        ),
        (
            r"(?i)(?:cannot|can't|unable to) open display|no \$DISPLAY|could not connect to display|Missing X server",
            "a sandbox has no display; use the program's headless mode, or start it with xvfb-run",
        ),
        (
            r"Found no NVIDIA driver|No CUDA GPUs are available|no CUDA-capable device",
            "a sandbox has no access to the host's GPUs; for trusted code, use --isolation minimal",
        ),
    )
)
"""Errors that name neither the variable nor the file that the program has looked for."""
_NOT_IN_GUEST = tuple(
    (re.compile(pattern), hint)
    for pattern, hint in (
        (
            r"No module named '?(?:ensure)?pip\b|ensurepip is not|\bpip3?'?: (?:there is no|(?:command )?not found)",
            "a virtual machine has no pip; add packages with --with, or use --base python:3.13-slim",
        ),
        (
            r"ZoneInfoNotFoundError",
            "if the guest image has no time zones, update it with `blixard vm image build default --refresh`",
        ),
        (
            r"No module named ",
            (
                "a virtual machine does not have the worker's Python packages; add them with --with PACKAGE (in "
                "Python: requirements), or those of a script's header with --requirements SCRIPT"
            ),
        ),
        (
            (
                r"cannot run '[^/']+': there is no such program|\s[\w.+-]+: (?:command )?not found\n|"
                r"in _execute_child\n[^\0]{,300}No such file or directory: '[^/']+'|"
                r"cannot open shared object file|unsupported locale setting"
            ),
            (
                "a virtual machine does not have the host's programs, libraries or locales; use a --base that has "
                "them, or a guest image from `blixard vm image build NAME --package PACKAGE` with --image NAME"
            ),
        ),
    )
)
"""Errors about files that a sandbox takes from the host, but a virtual machine from its guest image."""
_UNKNOWN_ISSUER = re.compile(
    r"unable to get local issuer|self.signed certificate|unknown authority|UnknownIssuer|"
    r"unable to verify the first certificate|ERR_CERT_AUTHORITY_INVALID|PKIX path building failed"
)
_GRANT_AUTHORITY = "grant the authority's certificate with --allow-read FILE, and name it with --env SSL_CERT_FILE=FILE"


def variable_hint(text: str, spec: JobSpec) -> str | None:
    """Suggest passing an environment variable that the text reports as missing."""
    names = (found["name"] for pattern in _NO_VARIABLE for found in pattern.finditer(text))
    name = next((name for name in names if name not in spec.environment and name not in spec.secrets), None)
    if name is None:
        return None
    hint = f"jobs do not inherit environment variables; pass this one with --env {name}"
    return f"{hint}, or as a secret with --secret {name}" if _CREDENTIAL.search(name) else hint


def home_hint(text: str, spec: JobSpec) -> str | None:
    """Suggest a grant for a path that is missing in the job's home directory, but exists in that of the worker."""
    if HOME not in text or not reports_missing_file(text):
        return None
    granted = find_home_links(spec.grants, HOME)
    for path in find_paths(text):
        if not path.startswith(f"{HOME}/") or any(is_subpath(path, link) for link in granted):
            continue
        relative = PurePosixPath(path).relative_to(HOME)
        if str(relative) in _SHARED_DIRECTORIES or not os.path.exists(os.path.expanduser(f"~/{relative}")):
            continue
        # A cache is useless in part. Elsewhere, the path's neighbors may be credentials.
        needed = "/".join(relative.parts[:2]) if relative.parts[0] == ".cache" else str(relative)
        return f"a job has its own, empty home directory; grant ~/{needed} with --allow-read ~/{shlex.quote(needed)}"
    return None


def guest_hint(text: str, spec: JobSpec) -> str | None:
    """Explain an error that arises because a virtual machine does not share the host's system files."""
    if spec.image is not None and spec.image.base is not None:  # A sandbox would have the same files.
        return None
    if _UNKNOWN_ISSUER.search(text):
        return f"a virtual machine trusts only public certificate authorities, not the host's own; {_GRANT_AUTHORITY}"
    return next((hint for pattern, hint in _NOT_IN_GUEST if pattern.search(text)), None)


def authority_hint(text: str, spec: JobSpec) -> str | None:
    """Suggest passing a private certificate authority to a job that has rejected a server's certificate."""
    if not _UNKNOWN_ISSUER.search(text):
        return None
    is_sandboxed = spec.requirements.isolation is not Isolation.MINIMAL
    remedy = _GRANT_AUTHORITY if is_sandboxed else "name the authority's certificate with --env SSL_CERT_FILE=FILE"
    return (
        f"a job does not inherit a certificate authority from the host's environment; {remedy} (for Requests: "
        "REQUESTS_CA_BUNDLE; for Node: NODE_EXTRA_CA_CERTS)"
    )


def known_program_hint(text: str) -> str | None:
    """Explain the error of a common program that has not found its configuration, cache or device."""
    return next((hint for pattern, hint in _KNOWN_PROGRAMS if pattern.search(text)), None)
