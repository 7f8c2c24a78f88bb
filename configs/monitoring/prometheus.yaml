# Scrapes one Lighthouse (docs/monitoring.md). First run, in this folder:
#   torchft-plus dashboard ADDRESS --token > page-token
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: torchft-plus
    authorization: {credentials_file: page-token}
    static_configs:
      - targets: ["localhost:29511"]
