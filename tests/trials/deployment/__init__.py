"""Trials of what an orchestrator does to a cluster, and the lint of the Helm chart.

`trials` changes a `Deployment` under the clients of `load`. There are two deployments: `processes` for
`make test-slow`, and the chart's `release` for `make test-helm`. `lint` is part of `make check`.
"""
