name: Bug report
description: Report behavior that differs from the documentation
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        **Do not report security vulnerabilities here.** Follow SECURITY.md instead.

        **Issues are public.** Never include the cluster secret, join tokens, passwords, login files or bucket access keys. The status and the logs contain host names, addresses, and the names of maps and users, so review them before you paste them.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Describe what you observed and what you expected instead.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Version
      description: Paste the output of `understudy --version`, from each machine if they differ. In a build from source, the program is named `client`.
      render: text
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Cluster status
      description: Paste the output of `understudy status -o json`, or its error message. Redact anything confidential.
      render: json
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Name the operating system, the architecture and the installation method (package, archive, container or source).
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste the monitor and node logs from the time of the problem. Redact anything confidential.
      render: text
