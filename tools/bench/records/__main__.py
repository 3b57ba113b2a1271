"""Compares the store with Valkey, with itself at twenty times the size, and a cache node with a full replica.

Prints a table for each part, and writes records.json and records.svg. A wrong response is an error; a missed goal is
only reported. Needs Linux, and 15 GB of disk.
"""

import argparse
import json
import os
import platform
import re
import shutil
import signal
import sys
from pathlib import Path

import parts
import report
from servers import run

PARTS = {"small": parts.small, "large": parts.large, "cache": parts.cache, "puts": parts.puts}
# Sizes: the default, that of --quick, and the meaning.
SIZES = {
    "keys": (1_000_000, 20_000, "records of the part small"),
    "large_keys": (20_000_000, 100_000, "records of the part large"),
    "cache_mib": (2048, 200, "MiB of values of the part cache"),
    "warm_up": (5, 2, "reads that warm the cache up, for each record"),
}


class Options(argparse.Namespace):
    """Can be a key of a cache."""

    __hash__ = object.__hash__


def parse():
    parser = argparse.ArgumentParser(prog="python3 tools/bench/records", description=__doc__)
    parser.add_argument("programs", type=Path, help="directory of a release build of cinnabar")
    parser.add_argument("--out", type=Path, default="target/bench", help="directory for the reports and the data")
    parser.add_argument("--parts", default="small,large,cache", help="also puts, which repeats the figures of kv.json")
    parser.add_argument("--quick", action="store_true", help="small sizes, to check that the benchmark works")
    for name, (default, _, meaning) in SIZES.items():
        parser.add_argument("--" + name.replace("_", "-"), type=int, help=f"{meaning}; default {default:,}")
    options = parser.parse_args(namespace=Options())
    for name, (default, quick, _) in SIZES.items():
        setattr(options, name, getattr(options, name) or (quick if options.quick else default))
    options.parts, options.out = options.parts.split(","), options.out.resolve()
    options.binary = options.programs.resolve() / "cinnabar"
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"--parts: {', '.join(unknown)} is not one of {', '.join(PARTS)}")
    if "small" in options.parts and not shutil.which("valkey-server"):
        parser.error(
            "the part small needs valkey-server on PATH. Install your system's package, or run "
            "`micromamba create -p DIR -c conda-forge valkey-server` and add DIR/bin to PATH"
        )
    return options


def main(options):
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    results = {
        "cpu": model[1] if model else platform.machine(),
        "cpus": os.cpu_count(),
        "commit": re.search(r"\((.*)\)", run(options.binary, "--version"))[1],
        "valkey": re.search(r"v=(\S+)", run("valkey-server", "--version"))[1] if "small" in options.parts else None,
        "quick": options.quick,
        "parts": {},
    }
    caption = "{cpu}, {cpus} processors, commit {commit}".format(**results)
    caption += f", Valkey {results['valkey']}" if results["valkey"] else ""
    print(caption, flush=True)
    options.out.mkdir(parents=True, exist_ok=True)
    for name in options.parts:
        results["parts"][name] = PARTS[name](options)
        print(report.table(results["parts"][name]), flush=True)
        # Written after each part, so that an error in a later part loses nothing.
        (options.out / "records.json").write_text(json.dumps(results, indent=1) + "\n")
        peers = [part for name, part in results["parts"].items() if name != "large"]
        (options.out / "records.svg").write_text(report.plot(peers, caption))
    print(f"\n{options.out}/records.json and records.svg")


def stop(*_):
    # A second signal would interrupt the cleanup.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit("stopped")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, stop)
    main(parse())
