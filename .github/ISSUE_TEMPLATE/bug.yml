name: Bug report
description: Report behavior that differs from the manual.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        Do not report a vulnerability here. Follow the security policy on the repository's Security
        tab instead. Remove tokens, secrets and private data from everything that you attach.
  - type: input
    id: version
    attributes:
      label: Version
      description: Paste the output of `norikv-server --version`.
    validations:
      required: true
  - type: textarea
    id: deployment
    attributes:
      label: Deployment
      description: >
        State the number of nodes, the operating system, the installation method, the client
        library, and the settings that you have changed.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: List the commands or requests, and any faults that preceded the problem.
    validations:
      required: true
  - type: textarea
    id: result
    attributes:
      label: Expected and actual results
      description: Include the exact error message.
    validations:
      required: true
  - type: textarea
    id: diagnostics
    attributes:
      label: Debug bundle and logs
      description: >
        Run `norikvctl debug-bundle`, compress the archive with gzip, and attach it. The bundle
        contains no logs, so also attach the logs of the affected nodes.
