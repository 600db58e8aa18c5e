# Generated from ../chart by scripts/manifests.py. In your own copy, you can edit this file.
# A headless Service, which gives each pod a stable DNS name. Its own name resolves to all pods, and new pods join through it.
apiVersion: v1
kind: Service
metadata: {name: ostraka, labels: {app.kubernetes.io/name: ostraka}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Nodes must resolve each other's names before they can become ready.
  selector: {app.kubernetes.io/name: ostraka}
  ports:
    - {name: client, port: 7401}
    - {name: replica, port: 7501}
    - {name: http, port: 9401}
---
# Clients first connect to ostraka-client.ostraka.svc:7401, where they discover the addresses of the pods.
apiVersion: v1
kind: Service
metadata: {name: ostraka-client, labels: {app.kubernetes.io/name: ostraka}}
spec:
  selector: {app.kubernetes.io/name: ostraka}
  ports:
    - {name: client, port: 7401}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: ostraka, labels: {app.kubernetes.io/name: ostraka}}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: ostraka}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}]
    # This rule admits Prometheus. Probes need no rule, because traffic from a pod's own host is always allowed.
    - ports: [{port: http}]
      from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: "monitoring"}}}]
    - ports: [{port: replica}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: ostraka}}}]
