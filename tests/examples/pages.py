"""The shell lines and sample files of the pages.

Invariant: every line is run unless `NOT_RUN` has a reason for it.
"""

import re
import shutil
import textwrap
import time
from collections import namedtuple
from pathlib import Path

from shell import Failure

ROOT = Path(__file__).resolve().parents[2]

# Lines that are not run: a pattern for the start of "PAGE PROMPT COMMAND", and the reason.
NOT_RUN = [
    (r"docs/(production|disaster-recovery|upgrading).md \$ ", "`make test-hosts` runs it"),
    (r"docs/edge.md \$ (.*legacy|cinnabar client )", "tests/system/edge/keyless_listener.rs runs it"),
    (r"docs/servers.md \$ cinnabar sync ", "tests/servers/test_printed.py runs it"),
    (r"docs/credentials.md \$ cinnabar login ", "needs an OpenID provider; tests/system/authority/login.rs runs it"),
    (r"docs/sign-in.md \$ cinnabar console", "tests/system/authority/console.rs runs it"),
    (r"docs/credentials.md \$ cinnabar rotate ca start --stolen$", "docs/rotation.md runs the same line"),
    (r"docs/simulation.md \$ .* --with-authority", "takes minutes; `make sim` runs it"),
    (r"docs/simulation.md \$ .* --input", "needs the file of a failure"),
    (r"\S+ (#|\$ (sudo|apt|apt-get|dpkg|systemctl)) ", "changes the host, as root"),
    (r"\S+ \$ (ssh|scp) ", "needs another host"),
    (r"\S+ \$ (certbot|lego|acme.sh) ", "needs an ACME server"),
    (r"docs/requests.md \$ .* --acme$", "needs an ACME server; tests/system/edge/acme.rs runs it"),
    (r"\S+ \$ (cargo |make (?!demo(-down)?( |$)))", "compiles the project"),
]
if not shutil.which("redis-cli"):
    NOT_RUN.append((r"\S+ \$ redis-cli ", "redis-cli is missing: run make setup"))

# A shell line is indented and has a prompt. In a block without prompts or a language, it starts with a known program.
PROMPTED = re.compile(r" {4,8}(\$|#(?! \S+ = )) (.*)", re.DOTALL)
BARE = re.compile(r" {4,8}((\.|make|cargo|sudo|curl|openssl|cinnabar[a-z-]*) .*)", re.DOTALL)

Line = namedtuple("Line", "place prompt command")


def lines_of(name, text):
    fence, prompted = None, False
    for found in re.finditer(r"(?:.*\\\n)*.*\n", text):
        row, number = found[0].rstrip(), text.count("\n", 0, found.start()) + 1
        if row.startswith("```"):
            fence = row[3:] if fence is None else None
        elif fence in ("sh", "bash", "shell") and row and not row.startswith("#"):
            yield Line(f"{name}:{number}", "$", row.removeprefix("$ "))
        elif match := PROMPTED.match(f"    {row}" if fence == "console" else row):
            prompted = True
            yield Line(f"{name}:{number}", match[1], match[2])
        elif not prompted and not fence and (match := BARE.match(row)):
            yield Line(f"{name}:{number}", "$", match[1])
        elif row and not row.startswith(" "):
            prompted = False


class Page:
    """A page, with the lines that have not run yet. Methods name a line by some of its words."""

    def __init__(self, name, report):
        self.text = (ROOT / name).read_text()
        self.name, self.report = name, report
        self.pending, self.not_run = [], []
        # Words that a reader must replace, such as the id of a certificate, and their values.
        self.placeholders = {}
        for line in lines_of(name, self.text):
            reasons = [why for pattern, why in NOT_RUN if re.match(pattern, f"{name} {line.prompt} {line.command}")]
            if reasons:
                self.not_run.append((line, reasons[0]))
            else:
                self.pending.append(line)

    def sample(self, words):
        """The first block that contains these words."""
        for block in re.finditer(r"^```\w*\n((?s:.*?))^```|((?:^    .*\n+)+)", self.text, re.MULTILINE):
            if words in block[0]:
                return textwrap.dedent(block[1] or block[2])
        raise Failure(f"{self.name} has no block with `{words}`")

    def find(self, words):
        for line in self.pending:
            if words in line.command:
                return line
        raise Failure(f"{self.name} has no further line with `{words}`")

    def only(self, shell, words, background=None, **options):
        """Runs one line; returns its output. `background` names the output file of a command that does not end."""
        line, begun = self.find(words), time.monotonic()
        self.pending.remove(line)
        command = line.command
        for placeholder, value in self.placeholders.items():
            command = command.replace(placeholder, value)
        if background:
            shell.write(background, "")
            command = f"{{ {command}\n}} > ~/{background} &"
        try:
            output = shell.run(command, **options)
        except Failure as failure:
            raise Failure(f"{line.place}: {failure}") from None
        self.report("passed", f"{line.place}: {line.command.splitlines()[0]} ({time.monotonic() - begun:.1f} s)")
        return output

    def before(self, shell, words):
        """Runs the lines before this one."""
        while self.find(words) != self.pending[0]:
            self.only(shell, "")

    def through(self, shell, words, **options):
        """Runs the lines before this one, and then this one with the options."""
        self.before(shell, words)
        self.only(shell, words, **options)

    def rest(self, shell):
        while self.pending:
            self.only(shell, "")


def check_names(shell, command):
    """Checks a line without running it: our subcommands, flags and make targets must exist."""
    target = re.match(r"make ([a-z][\w-]*)", command)
    if target and f"\n{target[1]}:" not in (ROOT / "Makefile").read_text():
        raise Failure(f"the Makefile has no target `{target[1]}`")
    for call in re.finditer(r"(?:^|[;&|('] *|\bdo |sudo )(cinnabar(?:-[a-z]+)?) ([^;&|#)]*)", command):
        called = call[1]
        usage = shell.run(f"{called} --help")
        for word in call[2].replace("'", " ").split():
            if "\nCommands:" not in usage or not re.fullmatch(r"[a-z][a-z-]*", word):
                break
            called += f" {word}"
            usage = shell.run(f"{called} --help")
        for flag in re.findall(r"(?<!\S)--?[a-z][a-z-]*", call[2]):
            if not re.search(rf"^ +(-\w, )?{flag}(?![\w-])", usage, re.MULTILINE):
                raise Failure(f"`{called} --help` has no {flag}")
