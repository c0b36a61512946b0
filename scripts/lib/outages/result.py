"""What a fault has cost, from what the clients saw. No I/O.

A pause is a time in which no write, or no read, succeeded.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from launcher.history import longest_gap

from .load import PERIOD_SECONDS, Observations

# A watch is silent if it is open, but had no event during this last part of the fault.
SILENT_SECONDS = 5


@dataclass(frozen=True)
class FaultImpact:
    pause_seconds: float
    lasted_until_repair: bool
    lost_leases: int
    # The lost leases that were renewed at members that had to serve.
    wrongly_lost_leases: int
    silent_watches: int

    @staticmethod
    def measure(
        observations: Sequence[Observations], healthy: Sequence[int], began: float, ended: float
    ) -> "FaultImpact":
        """`healthy` has the indexes of the members that must serve during the fault.

        If it is empty, a pause lasts only while no member serves.
        """
        # Within a group, a success at any member ends a pause.
        groups = [[observations[member]] for member in healthy] or [list(observations)]
        writes = [[time for client in group for time in client.writes] for group in groups]
        reads = [[time for client in group for time in client.reads] for group in groups]
        pause, pause_end = max(longest_gap(times, began, ended) for times in writes + reads)

        return FaultImpact(
            pause_seconds=pause,
            # The last gap always reaches the end, so it only counts if it is long.
            lasted_until_repair=pause_end == ended and pause > SILENT_SECONDS,
            lost_leases=sum(client.has_lost_lease for client in observations),
            wrongly_lost_leases=sum(client.has_lost_lease for group in groups for client in group),
            silent_watches=sum(
                not client.has_watch_ended and client.last_event < ended - SILENT_SECONDS
                for client in observations
            ),
        )

    def violation(self, pause_seconds_max: float | None) -> str | None:
        """Describes what is not allowed about this impact, or returns None.

        Without a limit, any pause passes that ends before the fault does, and leases may expire.
        """
        # A gap between responses also includes the period between two requests.
        is_too_long = pause_seconds_max and self.pause_seconds > pause_seconds_max + PERIOD_SECONDS
        if self.lasted_until_repair or is_too_long:
            return f"clients were not served for {self.pause_seconds:.1f} s"
        if pause_seconds_max and self.wrongly_lost_leases:
            return "a lease was lost although it was being renewed"
        return "a watch was silent" if self.silent_watches else None

    def __str__(self) -> str:
        parts = ["until the repair" if self.lasted_until_repair else f"{self.pause_seconds:.1f} s"]
        counts = [("lost leases", self.lost_leases), ("silent watches", self.silent_watches)]
        return "; ".join(parts + [f"{name}: {number}" for name, number in counts if number])
