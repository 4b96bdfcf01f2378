"""Replay Raft transcripts. A line that starts with `>` is a command, and the lines below it are its output.

    > group 0 1 2           create a group; a trailing `witness 2` makes server 2 a witness
    > campaign 0            send an event; likewise tick 0 1.5 (seconds), propose 0 x, compact 0, restart 0
    > deliver               deliver messages until none remain; `deliver 0-1 1-2`: only those now on these one-way links
    > lose                  drop the messages in flight; `lose 0-1`: only those on this link
    > show                  print the state of the servers

Each step prints the messages that it sends. HPCDIST_REWRITE=1 writes the actual output back into the file.
"""

import os

from hpcdist.faults.raft import core
from hpcdist.faults.raft.messages import Campaign, Compact, Propose, Tick
from support.raft_properties import Properties


class Conversation:
    """The servers and the messages in flight between them."""

    def __init__(self):
        self.servers, self.mail, self.properties = {}, [], Properties()

    def do(self, line):
        """Execute a command and return its output lines."""
        command, *words = line.split()
        if command in ("deliver", "lose", "show", "group"):
            return getattr(self, command)(*words)
        return self.hear(int(words[0]), getattr(self, command)(self.servers[int(words[0])], *words[1:]))

    def hear(self, member, event):
        """Deliver an event to a server and return the messages it sends, formatted as lines."""
        before = self.servers[member]
        self.servers[member], messages = core.step(before, event)
        self.properties.see(before, self.servers[member])
        self.mail += messages
        return [written(message) for message in messages]

    def group(self, *words):
        members, witnesses = " ".join(words).partition("witness")[::2]
        group = core.Group(tuple(map(int, members.split())), frozenset(map(int, witnesses.split())), batch=1)
        self.servers = {member: core.State(member, group, timeout=1.5) for member in group.members}
        return []

    def campaign(self, server):
        return Campaign()

    def tick(self, server, seconds):
        return Tick(round(server.now + float(seconds), 9))

    def propose(self, server, command):
        return Propose(command)

    def compact(self, server):
        return Compact(server.commit, f"all up to {server.commit}")

    def restart(self, server):
        self.servers[server.id] = server.restarted()
        return Tick(server.now)

    def deliver(self, *links):
        lines = []
        while found := self._on(links):
            for message in found:
                self.mail.remove(message)
                lines += self.hear(message.dst, message)
            if links:
                break
        return lines

    def lose(self, *links):
        for message in self._on(links):
            self.mail.remove(message)
        return []

    def _on(self, links):
        return [each for each in self.mail if not links or f"{each.src}-{each.dst}" in links]

    def show(self):
        return [
            f"{s.id}: {s.role.value} in term {s.term}, committed {s.commit}, log {log_of(s.log)}"
            for s in self.servers.values()
        ]


def log_of(log):
    """Format a log as its snapshot, followed by its entries as `term:command`."""
    entries = " ".join(f"{entry.term}:{entry.command or '-'}" for entry in log.entries)
    return f"[{log.snapshot}] {entries}" if log.start else entries or "empty"


def written(message):
    """Format a message as one line."""
    body, usual = message.body, message.body._field_defaults
    said = [_said(name, value) for name, value in body._asdict().items() if name not in usual or value != usual[name]]
    return f"{message.src}-{message.dst} term {message.term} {type(body).__name__} {', '.join(said)}".strip()


def _said(name, value):
    if isinstance(value, bool):
        return name if value else f"not {name}"
    if isinstance(value, tuple):
        value = " ".join(f"{entry.term}:{entry.command or '-'}" for entry in value) or "none"
    return f"{name} {value}"


def play(path):
    """Replay a transcript and return (expected text, actual text)."""
    text, conversation, lines = path.read_text(), Conversation(), []
    for line in text.splitlines():
        if line.startswith(">"):
            lines += [line, *conversation.do(line[1:])]
        elif line.startswith("#") or not line:
            lines.append(line)
    now = "\n".join(lines) + "\n"
    if os.environ.get("HPCDIST_REWRITE") == "1":
        path.write_text(now)
    return text, now
