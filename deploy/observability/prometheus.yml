# An example for Prometheus. The rules and the dashboard rely on the names of the
# jobs, and on the label cluster, which tells clusters from each other.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

# If the cluster uses encryption, make a user who may only read:
#
#   understudy user add prometheus --can read > /etc/prometheus/understudy.password
#   understudy cluster ca > /etc/prometheus/understudy-ca.pem
#
# and add these lines to the jobs of the monitors and nodes:
#
#    scheme: https
#    tls_config: {ca_file: /etc/prometheus/understudy-ca.pem}
#    authorization: {credentials_file: /etc/prometheus/understudy.password}

scrape_configs:
  - job_name: understudy-monitors
    static_configs:
      - targets: ["127.0.0.1:8080"]
        labels: {cluster: main}
  - job_name: understudy-nodes
    static_configs:
      - targets: ["127.0.0.1:8081", "127.0.0.1:8082"]
        labels: {cluster: main}
  # List each local proxy's --health-listen address, which needs no login. Remove this job if you run no proxy.
  - job_name: understudy-proxies
    static_configs:
      - targets: ["127.0.0.1:7380"]
        labels: {cluster: main}
