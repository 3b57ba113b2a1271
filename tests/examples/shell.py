"""One bash, as a reader has it: variables, the current directory and background processes stay from line to line.

Invariant: the shell has its own session, and every process of this session ends with it. No other process is signalled.
"""

import contextlib
import json
import os
import select
import shlex
import signal
import subprocess
import time
from pathlib import Path

# Time limit of a command or a condition. Only a failure takes this long.
WAIT_SECONDS_MAX = 300
POLL_SECONDS = 0.25
# Exit codes of docs/cli.md.
EXIT_UNAVAILABLE, EXIT_CONFLICT, EXIT_POLICY = 3, 5, 6


class Failure(Exception):
    """A command or a condition failed."""


def attempts():
    """Yields until the time limit, with pauses."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        yield
        time.sleep(POLL_SECONDS)


def wait(what, condition):
    if not any(condition() for _ in attempts()):
        raise Failure(f"waited {WAIT_SECONDS_MAX} s until {what}")


class Shell:
    """A shell in a new directory, without the user's contexts and proxies."""

    def __init__(self, directory, programs):
        self.directory = directory
        self.count = 0
        # Maps the ports of the pages to the ports of this run.
        self.translate = lambda text: text
        (directory / "output").mkdir(parents=True)
        environment = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(directory)}
        self.bash = subprocess.Popen(["bash"], cwd=directory, env=environment, text=True, start_new_session=True,
                                     stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        # A line also fails if a command in the middle of a list, loop or pipeline fails.
        print("set -o pipefail; trap 'failed=$?' ERR", file=self.bash.stdin, flush=True)

    def close(self):
        wait("all processes end", lambda: not self.signal("", signal.SIGKILL))
        self.bash.wait()

    def once(self, command):
        """Runs a command; returns its exit code and output."""
        self.count += 1
        output = self.directory / "output" / str(self.count)
        line = f"eval {shlex.quote(self.translate(command))} </dev/null >{shlex.quote(str(output))} 2>&1"
        print(f"failed=0; {line}; echo $failed", file=self.bash.stdin, flush=True)
        answered, _, _ = select.select([self.bash.stdout], [], [], WAIT_SECONDS_MAX)
        code = self.bash.stdout.readline() if answered else ""
        text = output.read_text(errors="replace")
        if not code:
            raise Failure(f"`{command}` did not return\n{text}")
        return int(code), text

    def run(self, command, expect=0, eventually=False):
        """Requires an exit code; returns the output. `eventually` repeats the command after any other exit code.

        A command that got no answer in time is always repeated, because a busy machine can cause this. Its change may
        have been applied all the same, so a conflict then counts as success.
        """
        unanswered = False
        for _ in attempts():
            code, text = self.once(command)
            if code == expect or (unanswered and code == EXIT_CONFLICT):
                return text
            unanswered = code == EXIT_UNAVAILABLE
            if not unanswered and not eventually:
                break
        raise Failure(f"`{command}` exited with {code}, expected {expect}\n{text}")

    def json(self, command):
        self.run(f"{command} -o json > ~/answer.json")
        return json.loads(self.read("answer.json"))

    def read(self, name):
        return (self.directory / name).read_text()

    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600)
        path.write_text(self.translate(text))

    def signal(self, words, number):
        """Signals this shell's processes that have `words` in their command line; returns their number."""
        count = 0
        for process in Path("/proc").glob("[0-9]*"):
            # A process can end at any time.
            with contextlib.suppress(OSError, ValueError):
                state, _, _, session = (process / "stat").read_text().rpartition(")")[2].split()[:4]
                ours = int(session) == self.bash.pid and state != "Z"
                if ours and words in (process / "cmdline").read_text().replace("\0", " "):
                    os.kill(int(process.name), number)
                    count += 1
        return count

    def stop(self, words):
        if not self.signal(words, signal.SIGTERM):
            raise Failure(f"`{words}` does not run")
        wait(f"`{words}` ends", lambda: not self.signal(words, 0))
