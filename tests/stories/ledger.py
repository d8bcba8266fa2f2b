"""Accounts for each mark of a run: it is trained as often as promised, held out, or counted."""

import collections
import math
import re

from tests.stories.choices import LONG_QUESTION
from tests.stories.log import list_rows
from tests.stories.verdicts import expect

#: The notes have the only count of the texts that a setting drops, and the shares of a mix.
_DROPPED = re.compile(r"(\d+) (?:text|pair|sample)s? [^,;]*(?:dropped|left out|no token counts)")
_SHARE = r"{}: ([\d,]+) records? an epoch, from its ([\d,]+)"
_PROMPT_COUNTS = "a part of the prompt counts"
_MIN_IMAGES = 10  # With fewer, the chats of one image would be too many to hold out.


class Ledger:
    """What a run has done with the marks of a story, and what it says of its data.

    Args:
        inputs: The story's inputs.
        summary: The run's summary.
        log: Its batches.
        trained_files: The names of the files that it was given to train on.
    """

    def __init__(self, inputs, summary, log, trained_files):
        self._inputs = inputs
        self._files = trained_files
        self._log = log
        self._facts = summary["data"]
        self._notes = "\n".join(self._facts["notes"])
        self._settings = summary["config"]["data"]
        self._context = summary["config"]["model"]["context"]

        times = collections.defaultdict(collections.Counter)
        self._epoch_sizes = collections.Counter()
        self._held_out = set()
        for entry in log:
            for row in entry.rows:
                if entry.split != "train":
                    self._held_out.update(inputs.find_marks(row.inputs + row.targets))
                elif row.has_targets:
                    times[entry.epoch].update(inputs.find_marks(row.targets))
                    self._epoch_sizes[entry.epoch] += 1
        expect(times, "the steps are logged")
        self._total = sum(times.values(), collections.Counter())
        self._held_chats = {mark.record for mark in self._held_out if not mark.record.is_plain}

        epochs = sorted(times)
        if summary.get("steps", 0) < summary.get("planned_steps", 0):  # It has stopped early.
            del self._epoch_sizes[epochs.pop()]
        #: How often each mark was a target, in each whole epoch.
        self._epochs = [times[epoch] for epoch in epochs]

    def check(self):
        """Raise BrokenClaimError for the first promise that the run has not kept."""
        self._check_untrained_marks()
        self._check_bad_rows()
        self._check_sample_ids()
        self._check_held_out_images()
        sizes = {*self._epoch_sizes.values()}
        expect(len(sizes) <= 1, "all epochs have one size", dict(self._epoch_sizes))
        if self._inputs.story.is_log and "first.jsonl" in self._files:
            return  # Its rows share their marks, which then do not count the visits of a row.
        missing = []
        for name in self._files:
            missing += self._check_times(name)
        self._check_missing_marks(missing)
        if self._settings["mix"]:
            self._check_shares()

    def _is_held_out(self, mark):
        return mark in self._held_out or mark.record in self._held_chats

    def _check_untrained_marks(self):
        learns_prompts = self._settings["loss"] != "assistant"
        for mark in self._total:
            is_given = mark.record.file in self._files
            expect(is_given and not self._is_held_out(mark), "what is held out is untrained", mark)
            may_be_learned = mark.is_learned or (learns_prompts and mark.record.kind != "pairs")
            expect(may_be_learned or self._is_rewritten(mark), "a prompt is not learned", mark)

    def _is_rewritten(self, mark):
        """Return whether a mark is in a part of a pair's prompt that counts, as the run says.

        A pair that is written whole counts from where it departs from its prompt, as in TRL.
        """
        is_whole_pair = mark.record.kind == "pairs" and self._settings["turns"] == "whole"
        if not is_whole_pair or _PROMPT_COUNTS not in self._notes:
            return False
        return mark in self._inputs.find_rewritten_marks(mark.record)

    def _list_bad_rows(self):
        records = self._inputs.files.records
        return [record for name in self._files for record in records[name] if record.flaw]

    def _count_left_out_rows(self):
        """Return the rows that ``left_out`` counts. Its other entries name a column or a field."""
        names = self._inputs.files.records
        entries = self._facts["left_out"]
        return sum(x["count"] for x in entries if any(name in x["what"] for name in names))

    def _count_dropped(self):
        return sum(map(int, _DROPPED.findall(self._notes)))

    def _check_bad_rows(self):
        bad_rows = self._list_bad_rows()
        # A row whose question fills the context is no fault of the file, and a note counts it.
        unusable = [record for record in bad_rows if record.flaw != LONG_QUESTION]
        is_counted = self._count_left_out_rows() >= len(unusable)
        expect(is_counted, "bad rows are counted as left out", unusable, self._facts["left_out"])
        is_counted = self._count_dropped() >= len(bad_rows) - len(unusable)
        expect(is_counted, "long questions are counted in a note", bad_rows, self._notes)
        for entry in self._log:
            for row in entry.rows:
                used = [mark for mark in self._inputs.find_marks(row.inputs) if mark.record.flaw]
                expect(not used, "a bad row is in no batch", used)

    def _check_sample_ids(self):
        first_rows = {}
        for row in list_rows(self._log, "train"):
            first = first_rows.setdefault(row.sample_id, row)
            if row != first:
                marks = [self._inputs.find_marks(x.inputs) for x in (first, row)]
                expect(False, "a sample id always has the same tokens", row.sample_id, *marks)

    def _check_held_out_images(self):
        for name in self._files:
            trained = {mark.record.image for mark in self._total if mark.record.file == name}
            held_out = {record.image for record in self._held_chats if record.file == name}
            if len((trained | held_out) - {""}) >= _MIN_IMAGES:
                shared = (trained & held_out) - {""}
                expect(not shared, "held-out chats show no trained image", sorted(shared))

    def _read_share(self, name):
        """Return the records that an epoch takes of a file in a mix, and those that it has."""
        match = re.search(_SHARE.format(re.escape(name)), self._notes)
        expect(match, "a note has the share of each file in a mix", name, self._notes)
        return [int(number.replace(",", "")) for number in match.groups()]

    def _has_whole_samples(self, name):
        """Return whether each record of a file is one sample."""
        is_plain = self._inputs.files.records[name][0].is_plain
        return not (is_plain or self._settings["pack"] or self._settings["long_texts"] == "split")

    def _check_times(self, name):
        """Check how often the marks of a file are trained. Return those that are missing."""
        share = 1
        if self._settings["mix"]:
            taken, available = self._read_share(name)
            share = taken / available
        marks = [
            mark
            for mark in self._inputs.files.marks.values()
            if mark.record.file == name and mark.is_learned and not mark.record.flaw
        ]
        marks = [mark for mark in marks if not self._is_held_out(mark)]
        trained = [mark for mark in marks if self._total[mark]]
        untrained = [mark for mark in marks if not self._total[mark]]

        promised = range(math.floor(share), math.ceil(share) + 1)
        for epoch, times in enumerate(self._epochs):
            wrong = {mark: times[mark] for mark in trained if times[mark] not in promised}
            claim = "an epoch trains each record as often as promised"
            counts = f"{len(wrong)} marks differ, and {len(untrained)} are never trained"
            expect(not wrong, claim, f"{share:.3g} times in epoch {epoch}", counts, wrong)

        is_due = share >= 1 and bool(self._epochs)
        if self._has_whole_samples(name) and trained:
            so_far = collections.Counter()
            for times in self._epochs:
                so_far += times
                rarest = min(trained, key=so_far.__getitem__)
                commonest = max(trained, key=so_far.__getitem__)
                extremes = {mark: so_far[mark] for mark in (rarest, commonest)}
                is_fair = so_far[commonest] - so_far[rarest] <= 1
                expect(is_fair, "the records of a file are trained equally often", extremes)
                is_due = is_due or so_far[commonest] > 1
        # In a thinned file, the turn of an untrained record may not have come yet.
        return untrained if is_due else []

    def _may_be_cut(self, record):
        """Return whether the settings let the run cut or drop this record for its length."""
        policy = self._settings["long_texts"]
        is_split = policy == "split"
        if policy is None:
            is_split = record.is_plain or self._settings["pack"]
        if is_split and not record.image:
            return False
        return self._inputs.may_exceed(record, self._context)

    def _check_missing_marks(self, marks):
        """Check that each mark that was never trained has a reason, which the run has counted."""
        entries = self._facts["left_out"]
        rows_left_out = self._count_left_out_rows()
        fields_left_out = sum(entry["count"] for entry in entries) - rows_left_out
        if "thinking is off" in self._notes:
            marks = [mark for mark in marks if mark.role != "thought"]
        if fields_left_out:
            # A template may have no place for reasoning, and an earlier answer may be masked.
            fields = [mark for mark in marks if mark.role == "thought" or mark.is_earlier]
            marks = [mark for mark in marks if mark not in fields]
            uncut = [mark for mark in fields if not self._may_be_cut(mark.record)]
            expect(len(uncut) <= fields_left_out, "each masked message is counted", uncut, entries)

        records = dict.fromkeys(mark.record for mark in marks)
        short = {record for record in records if not self._may_be_cut(record)}
        lost = [mark for mark in marks if mark.record in short]
        expect(not lost, "each record is trained or held out", len(lost), lost, self._notes)

        counted = self._facts["cut"] + rows_left_out - len(self._list_bad_rows())
        counted += self._count_dropped()
        claim = "each record that is cut or dropped is counted"
        expect(len(records) <= counted, claim, [*records], f"{counted} counted", self._notes)

    def _check_shares(self):
        """Check the notes against the weights, and the epochs against the notes."""
        if any(self._inputs.files.records[name][0].is_plain for name in self._files):
            return  # The weights are shares of samples, while the notes count passages.
        weights = dict(zip(self._files, (1, self._inputs.story.weight), strict=True))
        notes = {name: self._read_share(name) for name in self._files}
        size = sum(taken for taken, _ in notes.values())
        for name, (taken, available) in notes.items():
            share = size * weights[name] / sum(weights.values())
            expect(abs(taken - share) <= 1, "a file gets its share", name, taken, share)
            if not self._has_whole_samples(name):
                continue
            # A record that is dropped for its length, or cut before its answer, is not counted.
            records = self._inputs.files.records[name]
            answered = {mark.record for mark in self._total if mark.is_learned}
            unseen = {*records} - self._held_chats - answered
            dropped = [x for x in unseen if x.flaw in ("", LONG_QUESTION) and self._may_be_cut(x)]
            least = taken - len(dropped) * math.ceil(taken / available)
            for times in self._epochs:
                visits = {mark.record: n for mark, n in times.items() if mark.is_learned}
                count = sum(n for record, n in visits.items() if record.file == name)
                claim = "an epoch has the records that the note promises"
                expect(least <= count <= taken, claim, name, count, taken)
