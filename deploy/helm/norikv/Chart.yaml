apiVersion: v2
name: norikv
description: A sharded, replicated key-value store
type: application
# The chart is released together with the programs, so both versions are the same.
version: 0.13.0
appVersion: 0.13.0
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value, raft]
annotations:
  licenses: Apache-2.0
