"""The site that ``make docs`` has built opens in a browser without a network.

MkDocs itself has checked all links between the pages.
"""

import functools
import http.server
import re
import shutil
import subprocess
import threading

import pytest

from tests.blocks import ROOT

SITE = ROOT / "build" / "site"
#: Shows a page at a width, and reports what a reader would find wrong.
FRAME = """<iframe width={width} height=800 src="{page}"
 onload="look(this.contentDocument)"></iframe>
<script>function look(page) {{ setTimeout(() => {{
  const root = page.documentElement, broken = [...page.images].filter(x => !x.naturalWidth).length;
  const cut = [...page.querySelectorAll("pre > code")].filter(x => x.scrollWidth > x.clientWidth);
  const overflow = root.scrollWidth - root.clientWidth;
  document.title = `overflow ${{overflow}}, broken ${{broken}}, cut off ${{cut.length}}`;
}}, 500) }}</script>"""


class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if not (asked := re.fullmatch(r"/frame/(\d+)(/.*)", self.path)):
            return super().do_GET()
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        return self.wfile.write(FRAME.format(width=asked[1], page=asked[2]).encode())


@pytest.fixture(scope="module")
def address():
    handler = functools.partial(Handler, directory=SITE)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_no_page_loads_anything_from_another_host():
    pages = [*SITE.rglob("*.html")]
    assert len(pages) > 50
    foreign = re.compile(r'<(?:script|img|link)[^>]*(?:src|href)="(?:https?:)?//')
    assert [page for page in pages if foreign.search(page.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize("words", ["pipeline parallelism", "gradient accumulation", "timeout"])
def test_the_search_knows_the_words_of_the_field(words):
    assert words in (SITE / "search" / "search_index.json").read_text(encoding="utf-8")


def test_an_option_is_kept_whole_where_its_command_wraps():
    page = (SITE / "start" / "two-homes.html").read_text(encoding="utf-8")
    assert ' <span class="word">--via</span> ' in page


@pytest.mark.skipif(not shutil.which("chromium"), reason="there is no chromium")
@pytest.mark.parametrize("width", [1280, 390])
@pytest.mark.parametrize(
    "page", ["index", "results", "guides/speed", "start/two-homes", "reference/settings"]
)
def test_a_page_fits_its_window_and_shows_its_images_and_commands(page, width, address, tmp_path):
    words = "chromium --headless --no-sandbox --disable-gpu --no-first-run --dump-dom"
    words += (
        " --disable-background-networking --disable-component-update --virtual-time-budget=5000"
    )
    offline = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    url = f"{address}/frame/{width}/{page}.html"
    command = [*words.split(), offline, f"--user-data-dir={tmp_path}", url]
    shown = subprocess.run(command, capture_output=True, text=True, check=True, timeout=100)
    assert "<title>overflow 0, broken 0, cut off 0</title>" in shown.stdout
