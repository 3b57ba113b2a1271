"""Tests nginx, HAProxy, Apache and Go against real edge nodes. rig.py describes how to write a test."""

import argparse
import shutil
import sys
import time
import unittest
from pathlib import Path

import rig


class Result(unittest.TextTestResult):
    """Adds the seconds of each test to its line."""

    def startTest(self, test):
        self.began = time.monotonic()
        super().startTest(test)

    def addSuccess(self, test):
        self.stream.write(f"{time.monotonic() - self.began:.1f} s ")
        super().addSuccess(test)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    rig.add_arguments(parser)
    parser.add_argument("-k", action="append", default=[], metavar="TEXT", help="only tests with this in their names")
    options = parser.parse_args()
    rig.configure(options)
    loader = unittest.TestLoader()
    loader.testNamePatterns = [f"*{text}*" for text in options.k] or None
    runner = unittest.TextTestRunner(sys.stdout, descriptions=False, verbosity=2, resultclass=Result)
    with rig.lifetime:
        result = runner.run(loader.discover(Path(__file__).parent))
    for test, reason in result.skipped:
        print(f"SKIPPED {test.id()}: {reason}", file=sys.stderr)
    if not result.wasSuccessful():
        print(f"files and logs are kept in {rig.directory()}")
        return 1
    shutil.rmtree(rig.directory())
    return 0 if result.testsRun or result.skipped else "no test has such a name"


if __name__ == "__main__":
    sys.exit(main())
