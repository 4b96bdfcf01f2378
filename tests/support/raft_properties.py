"""Check Raft's safety properties (figure 3 of the paper) after every state change of a server."""

from hpcdist.faults.raft.core import Role


class Broken(AssertionError):
    """Raised when a Raft property is violated."""


class Properties:
    """The history of all servers of a group, as needed to check the properties."""

    def __init__(self):
        self.leaders = {}  # term -> leader
        self.elections = []  # (term, log of the leader when it was elected)
        self.entries = {}  # (index, term) -> (term of the entry before, command)
        self.committed = {}  # index -> (its term, the term in which it was committed)
        self.applied = {}  # index -> (its term, command)

    def see(self, before, after):
        """Check the properties, given a server's state before and after a step."""
        if after.role is Role.LEADER:
            self._one_leader_per_term(after)
            self._leader_only_appends(before, after)
        if after.log is not before.log:
            self._logs_match(before, after)
        if after.commit > before.commit:
            self._all_apply_the_same(before, after)
            self._note_committed(before, after)
        if after.role is Role.LEADER and before.role is not Role.LEADER:
            self.elections.append((after.term, after.log))
            for index, (term, since) in self.committed.items():
                self._leader_has(after.term, after.log, index, term, since)

    def _one_leader_per_term(self, after):
        who = self.leaders.setdefault(after.term, after.id)
        if who != after.id:
            raise Broken(f"election safety: {who} and {after.id} both lead in term {after.term}")

    def _leader_only_appends(self, before, after):
        had, has = before.log, after.log
        kept = had.entries[max(0, has.start - had.start) :]
        if has is not had and has.entries[: len(kept)] != kept:
            raise Broken(f"leader append-only: {after.id} had {had.entries} and has {has.entries}")

    def _logs_match(self, before, after):
        """Check log matching by induction: the same index and term imply the same command and previous term."""
        log, is_witness = after.log, after.id in after.group.witnesses
        term = log.start_term
        for index, entry in enumerate(log.entries, log.start + 1):
            command = None if is_witness else entry.command
            known = self.entries.setdefault((index, entry.term), (term, command))
            if is_witness and known[1] is None and entry.command is None:
                known = term, None
            if known[0] != term or (not is_witness and known[1] != command):
                raise Broken(f"log matching: entry {index} of term {entry.term} is {(term, command)} and {known}")
            term = entry.term

    def _all_apply_the_same(self, before, after):
        is_witness = after.id in after.group.witnesses
        first = max(before.commit, after.log.start)
        for index, entry in enumerate(after.log.between(first, after.commit), first + 1):
            known = self.applied.get(index)
            if known and (known[0] != entry.term or (not is_witness and known[1] != entry.command)):
                raise Broken(f"state machine safety: entry {index} is {entry} at {after.id} and was {known}")
            if not is_witness:
                self.applied[index] = entry.term, entry.command

    def _note_committed(self, before, after):
        for index in range(max(before.commit, after.log.start) + 1, after.commit + 1):
            term = after.log.term(index)
            if index not in self.committed:
                self.committed[index] = term, after.term
                for elected, log in self.elections:
                    self._leader_has(elected, log, index, term, after.term)

    def _leader_has(self, elected, log, index, term, since):
        if elected > since and index >= log.start and log.term(index) != term:
            raise Broken(
                f"leader completeness: entry {index} of term {term}, committed in {since}, is not with the leader of "
                f"term {elected}, whose log ends with {log.last}"
            )
