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

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
