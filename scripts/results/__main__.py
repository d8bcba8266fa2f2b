"""``python -m scripts.results`` brings the tables of both pages up to date."""

from scripts.results.pages import PAGES, fill_tables

for page in PAGES:
    page.write_text(fill_tables(page), encoding="utf-8")
