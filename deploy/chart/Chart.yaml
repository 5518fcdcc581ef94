apiVersion: v2
name: blixard
description: A durable job queue with built-in sandboxing
version: 0.1.0
kubeVersion: ">=1.33.0-0"  # Earlier versions disable user namespaces by default.
