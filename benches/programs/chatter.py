"""Jobs that print many lines, in a sandbox and in an installed app."""

import blixard

sandboxed = blixard.App("sandboxed")
installed = blixard.App("installed", installed=True)


def print_lines(count: int) -> None:
    for number in range(count):
        print(f"line {number} of the job's output")


@sandboxed.job
def print_in_sandbox(count: int) -> None:
    print_lines(count)


@installed.job
def print_in_app(count: int) -> None:
    print_lines(count)
