"""Fine-tunes a small model on two test hosts, and draws the first one's terminal as an SVG.

It needs root, iproute2, nftables and tmux, and takes about five minutes on two cores.

python -m scripts.terminal_image
"""

from __future__ import annotations

import html
import shutil
import tempfile
from pathlib import Path

import huggingface_hub
from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from tests.network.nets import Net
from tests.terminals import COLUMNS, Terminal

ROOT = Path(__file__).parents[1]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# This model fits each host, so it is split only on request.
SPLIT = "--nodes 2 --arrange all --parallel.pipeline 2"
LINE = f"finetune {MODEL} examples/chats.jsonl {SPLIT} --out runs/chats"
#: The width and the height of a letter, and the margin, in pixels.
WIDTH = 8.4
HEIGHT = 19
MARGIN = 16


def screen() -> str:
    """Return the starting machine's terminal after a whole run, with its colours."""
    # The test hosts have no way to the hub.
    huggingface_hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    environment = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder, Net(Path(folder)) as net:
        office = net.public("office")
        laptop = net.public("laptop")
        laptop.shape("100mbit", "100mbit")
        shutil.copytree(ROOT / "examples", office.folder / "examples")
        terminal = net.enter_context(Terminal("office"))
        first = office.run(terminal.command(*LINE.split()), **environment)
        join = next(row for row in terminal.shows("--key").splitlines() if "--key" in row)
        net.completes(first, laptop.typed(*join.split()[1:], **environment), seconds=1800)
        typed = LINE.replace(" --nodes", " \\\n    --nodes")
        return f"$ thinwire {typed}\n{terminal.tmux('capture-pane', '-p', '-e').rstrip()}"


def drawn(shown: str) -> str:
    """Return an image of a screen, which loads no font."""
    rows = Text.from_ansi(shown).split("\n", allow_blank=True)
    size = f"{COLUMNS * WIDTH + 2 * MARGIN:.0f}", f"{len(rows) * HEIGHT + 2 * MARGIN}"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{size[0]}" height="{size[1]}"',
        f' viewBox="0 0 {" ".join(size)}" font-family="Menlo, Consolas, monospace" font-size="14">',
        '<rect width="100%" height="100%" rx="8" fill="#1a2029"/>',
    ]
    for number, row in enumerate(rows, 1):
        column = 0
        for text, style, _ in row.render(Console()):
            colour = style.color.get_truecolor(MONOKAI).hex if style and style.color else "#e6eaf0"
            weight = "bold" if style and style.bold else "normal"
            parts.append(
                f'<text x="{MARGIN + column * WIDTH:.1f}" y="{MARGIN - 5 + number * HEIGHT}" '
                f'textLength="{len(text) * WIDTH:.1f}" fill="{colour}" font-weight="{weight}" '
                f'xml:space="preserve">{html.escape(text)}</text>'
            )
            column += len(text)
    return "\n".join([*parts, "</svg>\n"])


if __name__ == "__main__":
    (ROOT / "docs/images/terminal.svg").write_text(drawn(screen()), encoding="utf-8")
