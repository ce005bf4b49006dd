"""Replay one simulation seed, or run a range of seeds."""

import argparse
import sys
import time

from simulation.run import simulate, simulate_seeds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m simulation", description=__doc__)
    parser.add_argument("seed", type=int, help="the seed to replay, or the first seed of a range")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds to run")
    parser.add_argument("--plan", help="fault plan to use (default: selected by the seed)")
    parser.add_argument("--trace", action="store_true", help="print each event")
    parser.add_argument(
        "--processes", type=int, default=None, help="worker processes (default: one per core)"
    )
    args = parser.parse_args()
    if args.count == 1:
        result = simulate(args.seed, plan=args.plan, trace=args.trace)
        print(result)
        return bool(result.broken)
    started = time.monotonic()
    failed = 0
    plans: dict[str, int] = {}
    for result in simulate_seeds(
        range(args.seed, args.seed + args.count), plan=args.plan, processes=args.processes
    ):
        plans[result.plan] = plans.get(result.plan, 0) + 1
        if result.broken:
            failed += 1
            print(result, flush=True)
    seconds = time.monotonic() - started
    print(
        f"{args.count} seeds, {failed} broken, {seconds:.1f} s, {seconds / args.count * 1000:.0f} ms per seed"
    )
    print(plans)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
