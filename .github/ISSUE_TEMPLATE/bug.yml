name: Bug
description: The library behaves differently from its documentation.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Two holders of one lock, a leaked secret or a remote crash may be a vulnerability.
        Report it in private: SECURITY.md says how.

  - type: input
    id: version
    attributes:
      label: Crate and version
      placeholder: tower-redlock 0.6.0
    validations:
      required: true

  - type: input
    id: server
    attributes:
      label: Server and version
      description: Name the provider if the servers are hosted. Write "in memory" for `Redlock::in_memory()`.
      placeholder: Valkey 9.2, self-hosted
    validations:
      required: true

  - type: input
    id: servers
    attributes:
      label: Number of servers
      description: Give the number for each group if you use several groups.
      placeholder: "3"

  - type: dropdown
    id: safety
    attributes:
      label: Safety mode
      options:
        - Guarded (default)
        - Plain
      default: 0
    validations:
      required: true

  - type: textarea
    id: behavior
    attributes:
      label: Observed and expected behavior
      description: Include the error message, and any restart, failover or clock change around that time.
    validations:
      required: true

  - type: textarea
    id: program
    attributes:
      label: Smallest program that shows the bug
      render: rust

  - type: textarea
    id: log
    attributes:
      label: Log lines
      description: By design, the log contains no passwords, tokens or keys. Check the lines anyway before you submit them.
      render: text
