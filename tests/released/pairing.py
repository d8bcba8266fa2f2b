"""Pairs two machines with a release, and writes the files that both of them keep.

Run it from the release's own checkout: ``PYTHONPATH=src python path/to/pairing.py OUT.json``. It
uses that checkout's test helpers.
"""

import json
import socket
import sys
import tempfile
from functools import partial
from pathlib import Path
from unittest import mock

if __name__ == "__main__":
    sys.path.insert(0, "")

from tests import forks
from tests.chaos import KEY
from tests.models import saved

#: The first machine types the commands, and the second one stays for it.
MACHINES = ("office", "attic")
FINETUNE = ["finetune", "base", "chats.jsonl", "--nodes=2", "--pipeline.cuts=2", "--out=run"]
FINETUNE += ["--lora.rank=2", "--steps=2", "--train.examples=0", "--threads=1"]
#: In the stored names and texts, these stand for the machines' folder and for their port.
FOLDER = "<folder>"
PORT = "<port>"


def locate_pairs(folder, machine):
    return folder / machine / "config" / "thinwire" / "pairs"


def run_named(machine, words):
    with mock.patch.object(socket, "gethostname", return_value=machine):
        return forks.command(words)


def type_on(folder, machine, *words, key=""):
    """Start a command on a machine that has its own name, configuration and cache."""
    home = folder / machine
    (home / "work").mkdir(parents=True, exist_ok=True)
    variables = {"XDG_CONFIG_HOME": str(home / "config"), "THINWIRE_CACHE": str(home / "cache")}
    variables["THINWIRE_KEY"] = key
    return forks.Fork(partial(run_named, machine, words), home / "work", variables)


def finetune_together(folder, port, *options, key=""):
    """Complete a run of the office, for which the attic stays. Return what the attic has shown."""
    saved.save(folder / "office/work/base")
    saved.chats(folder / "office/work/chats.jsonl")
    with (
        type_on(folder, "office", *FINETUNE, *options, key=key) as office,
        type_on(folder, "attic", "join", f"127.0.0.1:{port}", "--stay", key=key) as attic,
    ):
        try:
            assert office.wait(200) == 0
        finally:
            print(office.err.read_text(), attic.err.read_text())
        attic.terminate()
        return attic.communicate(30)[1]


def read_files(folder, port):
    """Return the texts in each machine's folder of pairs, by their names."""

    def generalize(text):
        text = text.replace(str(folder), FOLDER)
        # A secret or a time may have the same digits.
        return text.replace(f":{port}", f":{PORT}").replace(f"1-{port}", f"1-{PORT}")

    files = {}
    for machine in MACHINES:
        root = locate_pairs(folder, machine)
        files[machine] = {
            generalize(path.relative_to(root).as_posix()): generalize(path.read_text())
            for path in sorted(root.rglob("*"))
            if path.is_file()
        }
    return files


def write_files(files, folder, port):
    """Give both machines the result of ``read_files``."""

    def specialize(text):
        return text.replace(FOLDER, folder.as_posix()).replace(PORT, str(port))

    for machine in MACHINES:
        for name, text in files[machine].items():
            path = locate_pairs(folder, machine) / specialize(name)
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            path.write_text(specialize(text))
            path.chmod(0o600)


def main(out):
    with tempfile.TemporaryDirectory() as name:
        port = 29588  # An earlier release's helpers reserve no ports.
        meeting = [f"--address=127.0.0.1:{port}", f"--listen=127.0.0.1:{port}"]
        finetune_together(Path(name), port, *meeting, key=KEY)
        stored = {"first_key": KEY, "files": read_files(Path(name), port)}
    out.write_text(json.dumps(stored, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
