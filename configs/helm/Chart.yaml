apiVersion: v2
name: torchft-plus
description: One fault-tolerant training run, with a JobSet for each replica group, a launcher and a Lighthouse
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.31.0-0"
