"""Prints the results of the trial `calls`, with a column for each system."""

import statistics
from collections.abc import Iterable
from typing import NamedTuple

from clusters import Figures

# From this share of their core on, the callers may be what limits the calls per second.
BUSY_CALLERS_UTILIZATION = 0.9
LABEL_WIDTH = 26
COLUMN_WIDTH = 32

LEGEND = """\
rate, p99, cpu: calls per second, 99th percentile of the latency, and the servers' processor time per call,
each divided by etcd's. A higher rate is better, and so are a lower p99 and cpu.
*: the callers' core was the limit, so compare cpu instead of rate."""


class Ratios(NamedTuple):
    """Figures of a system, divided by those of etcd."""

    rate: float
    p99: float
    cpu: float

    def __str__(self) -> str:
        return f"{self.rate:>7.2f}{self.p99:>7.2f}{self.cpu:>7.2f}"


class Table:
    def __init__(self, systems: list[str]) -> None:
        """The first of `systems` is etcd."""
        self.etcd = systems[0]
        # For each other system, its ratios in the rows so far.
        self.ratios: dict[str, list[Ratios]] = {system: [] for system in systems[1:]}

    def print_header(self) -> None:
        print(f"{LEGEND}\n")
        print_line("", [self.etcd, *self.ratios])
        etcd_headings = f"calls/s {'p99 ms':>9}{'cpu µs':>10}"
        headings = f"calls/s {'rate':>7}{'p99':>7}{'cpu':>7}"
        print_line(row_label("workload", "callers"), [etcd_headings, *(headings for _ in self.ratios)])

    def print_row(self, workload: str, callers: int, rounds: dict[str, list[Figures]]) -> None:
        """Prints the medians over the rounds. A system that is not in `rounds` has failed."""
        etcd_rounds = rounds.get(self.etcd)
        cells = [rate_cell(etcd_rounds) + cost_cell(etcd_rounds) if etcd_rounds else "failed"]
        for system, earlier_ratios in self.ratios.items():
            if system not in rounds:
                cells.append("failed")
            elif not etcd_rounds:
                cells.append(rate_cell(rounds[system]) + f"{'-':>7}" * len(Ratios._fields))
            else:
                ratios = median_ratios(rounds[system], etcd_rounds)
                earlier_ratios.append(ratios)
                cells.append(rate_cell(rounds[system]) + str(ratios))
        print_line(row_label(workload, callers), cells)

    def print_note(self, workload: str, callers: int, note: str) -> None:
        print_line(row_label(workload, callers), [note])

    def print_summary(self) -> None:
        """The number of rows shows if a system's mean lacks rows in which it has failed."""
        columns = self.ratios.values()
        print()
        print_line("geometric mean", ["", *(geometric_mean(rows) if rows else "-" for rows in columns)])
        print_line("worst", ["", *(worst(rows) if rows else "-" for rows in columns)])
        print_line("rows with a ratio", ["", *(len(rows) for rows in columns)])


def median_ratios(rounds: list[Figures], etcd_rounds: list[Figures]) -> Ratios:
    """Each round has its own ratios, because the speed of the machine varies."""

    def median_ratio(name: str) -> float:
        return statistics.median(ours[name] / etcd[name] for ours, etcd in zip(rounds, etcd_rounds, strict=True))

    return Ratios(median_ratio("calls_per_second"), median_ratio("p99_ms"), median_ratio("server_us_per_call"))


def geometric_mean(rows: list[Ratios]) -> Ratios:
    return Ratios(*(statistics.geometric_mean(ratios) for ratios in zip(*rows)))


def worst(rows: list[Ratios]) -> Ratios:
    return Ratios(min(row.rate for row in rows), max(row.p99 for row in rows), max(row.cpu for row in rows))


def median(rounds: list[Figures], name: str) -> float:
    return statistics.median(figures[name] for figures in rounds)


def rate_cell(rounds: list[Figures]) -> str:
    rate = median(rounds, "calls_per_second")
    decimals = 1 if rate < 100 else 0
    mark = "*" if median(rounds, "caller_utilization") >= BUSY_CALLERS_UTILIZATION else " "
    return f"{rate:,.{decimals}f}{mark}"


def cost_cell(rounds: list[Figures]) -> str:
    return f"{median(rounds, 'p99_ms'):>9.2f}{median(rounds, 'server_us_per_call'):>10,.0f}"


def row_label(workload: str, callers: int | str) -> str:
    return f"{workload:<18}{callers:>8}"


def print_line(label: str, cells: Iterable[object]) -> None:
    print(label.ljust(LABEL_WIDTH) + "".join(str(cell).rjust(COLUMN_WIDTH) for cell in cells), flush=True)
