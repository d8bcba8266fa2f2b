# `make docs` builds the manual into build/site. The site loads nothing from other hosts.
site_name: thinwire
site_description: Train and fine-tune PyTorch models over slow networks
site_dir: build/site
use_directory_urls: false
hooks: [scripts/site_links.py, scripts/site_commands.py]
theme:
  name: material
  font: false
  features: [navigation.indexes, navigation.footer, content.code.copy]
extra_css: [site.css]
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # as GitHub's
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: |
  /repository/
nav:
  - Overview: index.md
  - contents.md
  - Start:
      - start/install.md
      - start/first-run.md
      - start/two-homes.md
      - start/use-the-result.md
  - How it works:
      - how-it-works/concepts.md
      - how-it-works/aq-sgd.md
      - how-it-works/weighted-aq-sgd.md
      - how-it-works/replicas.md
      - how-it-works/decisions.md
  - Guides:
      - guides/data.md
      - guides/chat-templates.md
      - guides/fine-tuning.md
      - guides/models.md
      - guides/dpo.md
      - guides/images.md
      - guides/from-trl.md
      - guides/train.md
      - guides/gpus.md
      - guides/memory.md
      - guides/speed.md
      - guides/machines.md
      - guides/pairing.md
      - guides/clusters.md
      - guides/failures.md
      - guides/evaluation.md
      - guides/export.md
      - guides/serving.md
  - Library:
      - library/pipelines.md
      - library/data-parallelism.md
      - library/scripts.md
      - library/codecs.md
      - library/plugins.md
      - other-methods.md
  - Results:
      - results.md
      - papers.md
  - Formats and reference:
      - formats/run-folder.md
      - formats/wire-format.md
      - formats/compatibility.md
      - reference/commands.md
      - reference/settings.md
      - Python API:
          - reference/api.md
          - reference/api/training-scripts.md
          - reference/api/pipelines.md
          - reference/api/splitting.md
          - reference/api/tensors.md
          - reference/api/extending.md
          - reference/api/exchanges.md
          - reference/api/paper-methods.md
      - reference/json.md
      - reference/combinations.md
      - repository/SECURITY.md
      - repository/CHANGELOG.md
  - For developers:
      - repository/CONTRIBUTING.md
      - developers/source.md
      - developers/tests.md
