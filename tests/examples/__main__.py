"""Runs the shell lines of README.md and docs/*.md, and the expressions of deploy/grafana (docs/testing.md).

Flow: each part gets a shell in an empty directory. The first line that fails ends the run: later lines depend on it.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from collections import Counter
from contextlib import closing
from pathlib import Path

import demonstration
import tutorial
import walkthrough
from pages import ROOT, Page, check_names
from shell import Failure, Shell


def other_pages(shell, pages, report):
    """Runs the pages that need no system, and checks the lines that are not run."""
    for page in pages.values():
        page.rest(shell)
        for line, reason in page.not_run:
            try:
                check_names(shell, line.command)
                report("not run", f"{line.place}: {reason}")
            except Failure as failure:
                report("failed", f"{line.place}: {failure}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="cinnabar; the other programs must be in the same directory")
    programs = parser.parse_args().binary.absolute().parent
    counts = Counter()

    def report(result, text):
        counts[result] += 1
        stream = sys.stderr if result == "skipped" else sys.stdout
        print(f"{'ok' if result == 'passed' else result.upper():8}{text}", file=stream, flush=True)

    files = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
    pages = {name: Page(name, report) for name in (str(file.relative_to(ROOT)) for file in files)}
    directory = Path(tempfile.mkdtemp(prefix="cn"))
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    parts = {"dev": tutorial.run, "walk": walkthrough.run, "demo": demonstration.run, "other": other_pages}
    try:
        for name, part in parts.items():
            with closing(Shell(directory / name, programs)) as shell:
                part(shell, pages, report)
    except Failure as failure:
        report("failed", failure)
    if counts["failed"]:
        print(f"files and logs are kept in {directory}")
    else:
        shutil.rmtree(directory)
    not_run = counts["not run"] + sum(len(page.pending) for page in pages.values())
    print(f"docs: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped, {not_run} not run")
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
