"""The rule that says which rounds of a load are run, and which of them count.

A round is a dict with the figures of each variant. The rule looks only at the state of the machine,
never at a speed. BENCHMARKS.md states it: keep that true, and never change it to suit a result.
"""

ROUNDS = 5
REPEATS = 2
REPEAT_UNTIL_SECONDS = 45 * 60
# Of the whole machine, in the second before a measurement.
IDLE_LIMITS = {"idle_cpu_share": 0.15, "idle_disk_mib": 4}
LIMITS = {**IDLE_LIMITS, "stolen_share": 0.05, "extra_round_trip_ms": 0.5}


def is_idle(state):
    return all(state[name] <= limit for name, limit in IDLE_LIMITS.items())


def disturbance(round_):
    """The round's worst figure, as a multiple of its limit."""
    return max(row[name] / limit for row in round_.values() for name, limit in LIMITS.items())


def is_disturbed(round_):
    return disturbance(round_) > 1


def alternate(variants, wanted, measure, elapsed_seconds):
    """Yields all rounds, also disturbed ones. `measure` takes a variant and the round's number."""
    good = 0
    for number in range(wanted + REPEATS):
        if good == wanted or (number >= wanted and elapsed_seconds() > REPEAT_UNTIL_SECONDS):
            return
        order = reversed(variants) if number % 2 else variants
        round_ = {variant: measure(variant, number) for variant in order}
        good += not is_disturbed(round_)
        yield round_


def counted(rounds, wanted):
    """If too few are good, the least disturbed fill up: to drop a load could hide our worst."""
    return sorted(rounds, key=disturbance)[:wanted]
