"""Trials of Patroni, Traefik and CoreDNS on Plinth."""
