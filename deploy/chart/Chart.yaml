apiVersion: v2
name: blixard
description: A durable job queue with built-in sandboxing
version: 0.3.0
kubeVersion: ">=1.25.0-0"  # The templates require 1.33 for pods that create sandboxes.
