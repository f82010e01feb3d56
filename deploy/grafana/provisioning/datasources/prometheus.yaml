apiVersion: 1
datasources:
  - name: NoriKV
    # The dashboards refer to this UID.
    uid: norikv
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    # This must match the scrape interval in prometheus.yml.
    jsonData: {timeInterval: 5s}
