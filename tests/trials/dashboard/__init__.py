"""Runs the dashboard and the alerts of monitoring/ in a real Prometheus, against a real cluster."""
