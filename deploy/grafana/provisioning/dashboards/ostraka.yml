# Grafana loads dashboards from the path below. Put ostraka.json there.
apiVersion: 1
providers:
  - name: Ostraka
    type: file
    allowUiUpdates: false
    options:
      path: /var/lib/grafana/dashboards
