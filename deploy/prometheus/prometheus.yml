# An example: three nodes, each on its admin address. Save the output of
# `smtpraft token add prometheus --role read` in the file below, and add to the job:
#   authorization: {credentials_file: /etc/prometheus/smtpraft.token}
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [smtpraft.rules.yml]
scrape_configs:
  - job_name: smtpraft
    static_configs:
      - targets: ["10.0.0.1:8025", "10.0.0.2:8025", "10.0.0.3:8025"]
