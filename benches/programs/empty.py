"""Functions that do next to nothing, but whose results can be checked."""


def length(line: str) -> int:
    return len(line)


def write(line: str) -> int:
    with open(f"out/{line}.txt", "w") as file:  # noqa: PTH123 -- needs no import
        return file.write(line)
