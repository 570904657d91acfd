# Name your nodes in the last line. Then run: prometheus --config.file=prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: paxos
    static_configs: [{targets: ["10.0.0.1:9464", "10.0.0.2:9464", "10.0.0.3:9464"]}]
