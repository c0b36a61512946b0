"""Decides whether something has grown between two years. No I/O."""

from dataclasses import dataclass
from enum import Enum
from statistics import median


class Kind(Enum):
    """What is measured, and the growth that counts as noise: a fraction plus an amount."""

    MEMORY = ("KiB of memory", 0.1, 1024)
    DESCRIPTORS = ("descriptors", 0, 2)
    # The size of the pool for blocking work depends on what has run in the last second.
    THREADS = ("threads", 0.2, 0)
    SERIES = ("metric series", 0.02, 0)
    FILES = ("files", 0, 2)
    SIZE = ("KiB", 0.1, 64)
    # CPU time depends on what else the machine does, although less than elapsed time.
    START_TIME = ("ms of CPU time to start", 0.5, 10)
    REQUEST_TIME = ("µs of CPU time per request", 0.5, 10)

    def __init__(self, unit: str, noise_fraction: float, noise_amount: float) -> None:
        self.unit = unit
        self.noise_fraction = noise_fraction
        self.noise_amount = noise_amount


# The values of one month, by the name of a process or directory and by their kind.
Sample = dict[tuple[str, Kind], float]


@dataclass(frozen=True)
class Comparison:
    """Logs and caches fill and empty, so a typical late value is compared with the early peak."""

    subject: str
    kind: Kind
    early_median: float
    early_maximum: float
    late_median: float

    @property
    def has_grown(self) -> bool:
        noise = self.early_maximum * self.kind.noise_fraction + self.kind.noise_amount
        return self.late_median > self.early_maximum + noise


def compare(early_year: list[Sample], late_year: list[Sample]) -> list[Comparison]:
    comparisons = []
    for measure in early_year[0]:
        early = [sample[measure] for sample in early_year]
        late = [sample[measure] for sample in late_year]
        comparisons.append(Comparison(*measure, median(early), max(early), median(late)))
    return comparisons
