apiVersion: v2
name: quorate
description: Replicated, strongly consistent key-value store that any etcd v3 client can use
type: application
# scripts/release sets both.
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.23.0-0"
keywords: [etcd, key-value, raft]
