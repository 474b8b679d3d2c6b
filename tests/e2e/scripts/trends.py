"""Records measurements of a long run, plots them, and judges whether they grow."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from common import Failure, run, write


def p90(values):
    """Returns the 90th percentile."""
    return sorted(values)[len(values) * 9 // 10]


@dataclass
class Series:
    """One quantity, and how to tell that it grows."""

    name: str
    # Reduces the samples of a third of the run to one figure. Memory and disk rise and fall with each snapshot and each
    # generation of the history database, so a trend line would mislead, and peaks are compared.
    summarize: Callable = max
    # The factor by which that figure may rise, as in the soak test of the store.
    allowed_growth: float = 1.1

    def judge(self, minutes, values):
        """Returns whether the values are flat, and a sentence that says so."""
        third = len(values) // 3
        if third == 0:
            raise Failure(f"there are too few samples of {self.name}; run for longer")
        first, middle, last = map(self.summarize, (values[:third], values[third:-third], values[-third:]))
        is_flat = last <= first * self.allowed_growth
        return is_flat, (f"{self.name}: {self.summarize.__name__} {first:.4g}, {middle:.4g} and {last:.4g} in the thirds "
                         f"of minutes {minutes[0]:.0f} to {minutes[-1]:.0f}: {'flat' if is_flat else 'GROWS'}")


class Trends:
    """The samples of several series since this object was created. They are also written to a CSV file."""

    def __init__(self, series, csv_file, warm_up_minutes):
        self.series, self.csv_file, self.warm_up_minutes = series, csv_file, warm_up_minutes
        self.started, self.rows = time.monotonic(), []
        write(csv_file, ",".join(["minute", *(one.name for one in series)]) + "\n")

    def minute(self):
        return (time.monotonic() - self.started) / 60

    def record(self, values):
        """Adds one value to each series."""
        self.rows.append([self.minute(), *values])
        with open(self.csv_file, "a") as file:
            print(",".join(f"{value:.2f}" for value in self.rows[-1]), file=file)

    def judge(self):
        """Returns the result of `Series.judge` for each series, without the samples of the warm-up."""
        rows = [row for row in self.rows if row[0] >= self.warm_up_minutes]
        minutes = [row[0] for row in rows]
        return [one.judge(minutes, [row[column] for row in rows]) for column, one in enumerate(self.series, 1)]

    def plot(self, png_file):
        """Draws a chart of each series, in which the warm-up is shaded."""
        if not self.rows:
            return
        rows = (len(self.series) + 1) // 2
        script = f"""
            set terminal pngcairo size 1200,{260 * rows} font 'sans,10'
            set output '{png_file}'
            set datafile separator comma
            set multiplot layout {rows},2
            set object rectangle from graph 0,0 to first {self.warm_up_minutes}, graph 1 behind fc 'gray90' fs noborder
            set xrange [0:*]; set yrange [0:*]; set offsets 0, 0, graph 0.1, 0
            set xlabel 'minute'; set grid; unset key\n"""
        for column, one in enumerate(self.series, 2):
            script += f"set title '{one.name}'; plot '{self.csv_file}' skip 1 using 1:{column} with lines lw 2 lc 'navy'\n"
        run("gnuplot", input=script)
