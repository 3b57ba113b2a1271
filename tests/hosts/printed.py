"""The commands of a page, typed at an operator's terminal as they are printed."""

import os
import pty
import re
import select
import subprocess
import time

import rig

PASSPHRASE = "a passphrase only for this test"
# What an operator types when the output ends like this.
ANSWERS = [(r"(?i)passphrase[^\n]*: *(\(press TAB.*)?$|again: *$", PASSPHRASE), (r"(?i)\[y/n\]:? *$", "y")]
COMMAND_MAX_S = 240


class Terminal:
    """A shell on a host that keeps its exported variables, and answers prompts."""

    def __init__(self, host, log):
        self.host, self.log = host, log

    def type(self, command):
        """Returns the output of a command, which must succeed."""
        session = f"touch .session; . ./.session\n{command}\nexport -p | sed -n '/ CINNABAR_/p' >.session"
        began, output, answered = time.monotonic(), "", 0
        master, slave = pty.openpty()
        child = subprocess.Popen(["setsid", "--ctty", *self.host.command(session)], stdin=slave, stdout=slave,
                                 stderr=slave)
        with open(master, "r+b", buffering=0) as terminal, open(slave):
            while time.monotonic() < began + COMMAND_MAX_S:
                has_ended = child.poll() is not None
                if select.select([terminal], [], [], 0 if has_ended else 0.1)[0]:
                    output += terminal.read(65536).decode(errors="replace").replace("\r", "")
                elif has_ended:
                    break
                elif answer := next((text for end, text in ANSWERS if re.search(end, output[answered:])), None):
                    terminal.write(f"{answer}\n".encode())
                    answered = len(output)
        child.kill()
        output = re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", output)
        with open(self.log, "a") as log:
            log.write(f"$ {command}\n{output}[{time.monotonic() - began:.1f} s, exit code {child.wait()}]\n")
        rig.check(child.returncode == 0, f"`{command}` ended with {child.returncode}:\n{output}")
        return output


class Page:
    """A page's blocks of commands by section. A command is indented, and has the prompt `$`."""

    def __init__(self, name):
        self.name, self.blocks, self.used, self.count = name, {}, set(), 0
        for section in re.split(r"^#+ ", (rig.ROOT / name).read_text(), flags=re.MULTILINE)[1:]:
            blocks = re.findall(r"^    \$ .*\n(?:    .*\n)*", section, re.MULTILINE)
            self.blocks |= {(section.partition("\n")[0], number): text for number, text in enumerate(blocks)}

    def run(self, terminal, section, number=0, words=None):
        """Runs a block, with `words` replaced as a reader would. Returns its output.

        The output must contain what the page shows, except for `..` and the width of columns.
        """
        rig.check((section, number) in self.blocks, f"{self.name} has no block {number} in `{section}`")
        self.used.add((section, number))
        text, outputs = self.blocks[section, number], ""
        for word, meaning in (words or {}).items():
            rig.check(word in text, f"{self.name}, {section}: `{word}` is no longer in\n{text}")
            text = text.replace(word, meaning)
        for command, shown in re.findall(r"^    \$ ((?:.*\\\n)*.*)\n((?:    (?!\$ ).*\n)*)", text, re.MULTILINE):
            output = terminal.type(command)
            self.count += 1
            for part in re.split(r"\.\.|  |\n", shown):
                rig.check(part.strip() in output, f"`{command}` did not print `{part}`:\n{output}")
            outputs += output
        return outputs

    def left(self):
        return [(self.name, *block) for block in self.blocks if block not in self.used]
