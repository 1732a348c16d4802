apiVersion: v2
name: understudy
description: A highly available key/value store with two data nodes and automatic failover
type: application
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.30.0-0" # for the preStop sleep action, which needs no shell
keywords: [database, key-value, etcd, high-availability]
