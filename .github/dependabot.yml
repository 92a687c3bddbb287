version: 2
updates:
  - package-ecosystem: cargo
    # `tests/outside` is not a member of the workspace and has its own lock file.
    directories: [/, /tests/outside]
    schedule:
      interval: weekly
    groups:
      cargo:
        patterns: ["*"]
        update-types: [minor, patch]
    ignore:
      # Dependabot does not look at `rust-version`. With the `parking_lot` feature, tokio 1.55 needs
      # Rust 1.95, so it would fail `.ci/msrv` and hold up the whole group.
      - dependency-name: tokio
        versions: [">= 1.55"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
