name: Incompatible program
description: Report a program that works with etcd but not with NoriKV.
labels: [compatibility]
body:
  - type: markdown
    attributes:
      value: >
        First read "Differences from etcd" (`deploy/docs/reference/etcd.md`), which lists the known
        differences. Remove tokens, secrets and private data from everything that you attach.
  - type: input
    id: program
    attributes:
      label: Program
      description: State its name and version, and its etcd client library if you know it.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: NoriKV version
      description: Paste the output of `norikv-server --version`.
    validations:
      required: true
  - type: input
    id: etcd
    attributes:
      label: etcd version
      description: State the version of etcd with which the same steps work, if you have tried one.
  - type: textarea
    id: configuration
    attributes:
      label: Configuration
      description: >
        Paste the program's etcd settings, including the endpoints. State whether it uses TLS, and
        whether it authenticates with a password or a client certificate.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: List the commands, and describe the results with etcd and with NoriKV.
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste the program's error messages, and NoriKV's log from the same time.
      render: text
