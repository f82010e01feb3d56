# Adds Prometheus and Grafana to one-node.yaml or three-nodes.yaml:
#   docker compose -f deploy/compose/three-nodes.yaml -f deploy/compose/monitoring.yaml up --detach
# Prometheus is at http://127.0.0.1:9090. Grafana is at http://127.0.0.1:3000 and requires no login.
services:
  prometheus:
    image: docker.io/prom/prometheus:v2.53.4
    volumes:
      - ../prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
      - prometheus-secrets:/etc/norikv/secrets:ro
    depends_on: {secrets: {condition: service_completed_successfully}}
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped

  grafana:
    image: docker.io/grafana/grafana:11.6.0
    environment:
      # Everyone is an anonymous viewer. Grafana would otherwise create an administrator with a
      # well-known password. Logins are disabled too, because an existing volume may have that user.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/norikv/dashboards/overview.json
    volumes:
      - ../grafana/provisioning:/etc/grafana/provisioning:ro
      - ../grafana/dashboards:/etc/norikv/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped

volumes:
  prometheus:
  grafana:
