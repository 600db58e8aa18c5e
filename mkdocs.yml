# The configuration of `make docs`. The site loads nothing from the network, and works from a file: URL.
site_name: Ostraka
site_description: A strongly consistent, sharded key-value store written in Python
site_dir: build/site
strict: true
exclude_docs: |
  _site/*.py
  __pycache__/
hooks: [docs/_site/hooks.py]
extra_css: [_site/style.css]
extra:
  generator: false
  polyfills: [_site/iframe-worker.js]

theme:
  name: material
  font: false
  icon:
    logo: material/database
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: |
  /deploy/
  /examples/
  /proto/

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 4
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # The anchors that GitHub generates.

plugins:
  - search:
      separator: '[\s\-.,:/()]+'
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [client]
          options:
            extensions: [docs/_site/docstrings.py]
            docstring_section_style: list
            # A docstring may describe several parameters in one entry, such as "start, end".
            docstring_options: { warn_unknown_params: false, warn_missing_types: false, returns_multiple_items: false }
            filters: ["!^_"]
            heading_level: 3 # The pages group the objects under headings of level 2.
            inherited_members: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            line_length: 100

nav:
  - Start:
      - Overview: README.md
      - choosing.md
      - installation.md
      - getting-started.md
      - migration.md
  - Develop:
      - Read and write:
          - clients.md
          - typed-values.md
          - command-line.md
          - finding-keys.md
          - data-browser.md
          - transactions.md
          - watches.md
          - leases.md
          - application-settings.md
      - Coordinate:
          - service-discovery.md
          - locks.md
          - recipes.md
          - queues.md
          - lock-command.md
      - Frameworks:
          - fastapi.md
          - django.md
          - celery.md
          - rate-limits.md
      - Integrate:
          - processes.md
          - balancing.md
          - testing-applications.md
          - other-languages.md
          - etcd.md
          - etcd-access.md
          - etcd-migration.md
          - Examples: examples/README.md
  - Operate:
      - Set up:
          - deploy/README.md
          - tls.md
          - access.md
          - security.md
          - proxies.md
          - capacity.md
          - zones.md
      - Run:
          - operations.md
          - verify.md
          - events.md
          - top.md
          - nodes.md
          - scaling.md
          - quotas.md
          - upgrading.md
      - Recover:
          - backup.md
          - recovery.md
          - runbook.md
  - Concepts:
      - concepts.md
      - shards.md
      - guarantees.md
      - performance.md
  - Reference:
      - Python API:
          - Overview: api.md
          - api-client.md
          - api-typed.md
          - api-transactions.md
          - api-watches.md
          - api-locks.md
          - api-recipes.md
          - api-queues.md
          - api-asyncio.md
          - errors.md
          - api-errors.md
          - api-testing.md
          - api-integrations.md
          - api-admin.md
          - api-backups.md
      - Cluster:
          - commands.md
          - configuration.md
          - limits.md
          - permissions.md
          - threat-model.md
          - metrics.md
          - diagnostics.md
          - storage.md
          - backup-format.md
          - glossary.md
      - Other clients:
          - grpc-services.md
          - gRPC API: proto/ostraka/v1/README.md
          - differences-from-etcd.md
      - Releases:
          - CHANGELOG.md
          - older-releases.md
  - Contribute:
      - CONTRIBUTING.md
      - ARCHITECTURE.md
      - testing.md
