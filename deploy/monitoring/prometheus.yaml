# Prometheus for the cluster that `sage dev` starts. For another one, change the URLs.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: sage # the alert rules look for "sage" in this name
    # With TLS and users, set these here and beside each URL. Make the token with
    # `(umask 077 && sage user add prometheus --prefix none: > prometheus.token)`: every user may see metrics.
    # The Prometheus user must be able to read both files.
    # tls_config: { ca_file: certs/ca.pem }
    # authorization: { type: Bearer, credentials_file: prometheus.token }
    http_sd_configs: # any node lists all nodes and replicas; the second URL is for when the first node is down
      - { url: "http://127.0.0.1:4000/metrics/targets", refresh_interval: 15s }
      - { url: "http://127.0.0.1:4001/metrics/targets", refresh_interval: 15s }
