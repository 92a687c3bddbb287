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

  - package-ecosystem: docker
    directories: [/deploy/docker, /deploy/kubernetes]
    schedule:
      interval: weekly
    ignore:
      # The image of Rust follows the `rust-version` of the crates.
      - dependency-name: rust

  - package-ecosystem: docker-compose
    directory: /deploy/docker
    schedule:
      interval: weekly

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
