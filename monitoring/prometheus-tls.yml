# For a cluster that uses TLS. `tls/` is the directory from `plinth certs issue prometheus --client`.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: plinth
    scheme: https
    tls_config:
      ca_file: tls/ca.pem
      cert_file: tls/cert.pem
      key_file: tls/key.pem
      # Every node certificate that Plinth issues has this name. Remove it if you use your own authority.
      server_name: plinth.internal
    file_sd_configs:
      - files: [targets.json]
        refresh_interval: 10s
