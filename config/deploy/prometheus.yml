# Scrape every center and every server process of a cluster. See docs/howto/monitoring.md.
# Prometheus reads relative paths from the folder of this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - libevrpc-alerts.yml

scrape_configs:
  - job_name: libevrpc
    # One entry for each center. All list the same processes, and Prometheus scrapes each once.
    http_sd_configs:
      - url: http://127.0.0.1:8899/targets
        refresh_interval: 15s
        # authorization:
        #   type: Bearer  # Prometheus 2.42 has no default here
        #   credentials_file: prometheus.token
        # tls_config:
        #   ca_file: ca.pem
        #   cert_file: prometheus.pem
        #   key_file: prometheus.key
    # With a token, both the list above and the processes need it.
    # authorization:
    #   credentials_file: prometheus.token
    # With TLS, write https above, and enable both tls_config. Prometheus needs a certificate of its
    # own only if clients do.
    # scheme: https
    # tls_config:
    #   ca_file: ca.pem
    #   cert_file: prometheus.pem
    #   key_file: prometheus.key
    #   server_name: shop.test  # only in the job of the servers, see below
    # Servers whose certificates have a common name (tls_server_name) and not their addresses need a
    # job of their own. Copy this one under another job_name, set the server_name in the copy, and
    # let each job keep one role, center or server:
    # relabel_configs:
    #   - {source_labels: [role], regex: center, action: keep}
