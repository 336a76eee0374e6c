# The site of the manual. `scripts/docs` builds it, and `scripts/docs serve` shows it.
site_name: Tessera
site_description: Train a language model together, across labs and homes.
site_url: !ENV TESSERA_SITE_URL
site_dir: build/site
hooks: [scripts/docs_hooks.py]
watch: [README.md, tessera]

extra:
  # Where a browser finds the repository's files. With repo_url, the theme would ask the code host on every visit.
  source_url: !ENV TESSERA_SOURCE_URL

theme:
  name: material
  font: false # the reader's own fonts, instead of those of another host
  icon:
    logo: material/view-grid
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/weather-night, name: Use dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/weather-sunny, name: Use light colours}

extra_css: [site.css]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_section_style: list
            members_order: source
            separate_signature: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /project/

nav:
  - Overview: index.md
  - On a Ray cluster:
      - Start here: on_ray.md
      - On one laptop: howto/one_laptop.md
      - Concepts: concepts.md
      - Port a script: howto/port.md
      - Submit a job: howto/ray_cluster.md
      - Nodes that come and go: elastic.md
      - Operate a run: howto/operate.md
      - Stop and resume: howto/resume.md
      - Inject faults: fault_injection.md
      - Kubernetes: howto/kubernetes.md
      - Slurm: howto/slurm.md
      - Ray Data and Ray Tune: howto/ray_libraries.md
      - GPUs and memory: howto/devices.md
      - Several GPUs, and FP8: howto/splits.md
      - Something is wrong: howto/troubleshooting.md
  - Across labs:
      - Start here: across_labs.md
      - Plan it: plan_labs.md
      - Pre-train with other labs: howto/labs.md
      - Train while a lab is away: howto/labs_away.md
      - Several clusters: howto/several_clusters.md
  - Open runs:
      - Start here: open_runs.md
      - Plan it: plan_open_run.md
      - Start an open run: howto/open_run.md
      - Keep it going: howto/open_run_operations.md
      - Several founding sites: howto/founding_sites.md
      - For volunteers: howto/contribute.md
  - Clubs:
      - Start here: clubs.md
      - Train with friends: howto/club.md
      - Chat and correct: howto/chat.md
      - Teach facts: howto/teach.md
      - Exported chats and documents: howto/exports.md
      - Members, trustees and the host: howto/members.md
  - Data, models, methods:
      - Your own data: howto/own_data.md
      - Published corpora: howto/corpora.md
      - Plan a run: planning.md
      - The training recipe: howto/recipe.md
      - Fine-tune: howto/finetune.md
      - Tune on preferences: howto/preference.md
      - Learn from rewards: howto/reinforcement.md
      - Which models work: models.md
      - Mixtures of experts: experts.md
      - Frozen weights: frozen_weights.md
      - Try a new method: howto/methods.md
      - Try your settings first: howto/trial.md
      - Evaluate: howto/evaluate.md
      - Serve: howto/serve.md
      - Export: export.md
  - Across sites:
      - Keys and failures: sites.md
      - Let others join: howto/join.md
      - Trustees: howto/trustees.md
      - Buckets for guests: howto/bucket.md
      - Credit: howto/credit.md
      - Upgrade: howto/upgrade.md
      - Threat model: threat_model.md
  - Reference:
      - Commands: commands.md
      - Settings: config.md
      - Python API: api.md
      - The package tessera: package.md
      - Reports: reports.md
      - Glossary: glossary.md
      - Limits: limits.md
      - Platforms: howto/platforms.md
      - Performance: performance.md
      - Studies:
          - Questions and answers: project/benchmarks/STUDIES.md
          - Nodes that come and go: project/benchmarks/studies/nodes.md
          - Tensors inside a cluster: project/benchmarks/studies/cluster.md
          - One GPU: project/benchmarks/studies/gpu.md
          - Several GPUs of a node: project/benchmarks/studies/local.md
          - Plans: project/benchmarks/studies/plans.md
          - Open runs: project/benchmarks/studies/open_runs.md
          - Learning over slow links: project/benchmarks/studies/slow_links.md
          - Fine-tuning and clubs: project/benchmarks/studies/fine_tuning.md
          - Faults and scale: project/benchmarks/studies/protocols.md
          - Speed and memory: project/benchmarks/studies/speed.md
          - Mixtures of experts: project/benchmarks/studies/experts.md
      - Ports and secrets: project/SECURITY.md
      - Changelog: project/CHANGELOG.md
  - Internals:
      - Architecture: architecture.md
      - Protocols:
          - The step protocol: internals/step_protocol.md
          - Checking work: internals/checking_work.md
          - NAT traversal and relays: internals/paths.md
          - Codecs: internals/codecs.md
          - Checkpoints: internals/checkpoints.md
      - Work on Tessera:
          - Contributing code: project/CONTRIBUTING.md
          - Testing: project/tests/TESTING.md
          - Benchmarks: project/benchmarks/README.md
