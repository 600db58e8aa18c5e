# Generated from ../../chart by scripts/manifests.py. In your own copy, you can edit this file.
# Opens the ports of etcd's API. To use it, uncomment `components` in ../kustomization.yaml.
# Port 2379 serves gRPC and JSON. Only clients that use port 2381 need etcd-http.
# These are JSON patches, because a strategic merge patch would put the new variables before those to which they refer.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Service, name: ostraka-client}
    patch: |-
      - {op: add, path: /spec/ports/-, value: {name: etcd, port: 2379, targetPort: etcd}}
      - {op: add, path: /spec/ports/-, value: {name: etcd-http, port: 2381, targetPort: etcd-http}}
  - target: {kind: NetworkPolicy, name: ostraka}
    patch: |-
      - {op: add, path: /spec/ingress/-, value: {ports: [{port: etcd}, {port: etcd-http}]}}
  - target: {kind: StatefulSet, name: ostraka}
    patch: |-
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: OSTRAKA_LISTEN_ETCD, value: '0.0.0.0:2379'}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: OSTRAKA_ADVERTISE_ETCD, value: '$(OSTRAKA_NODE).ostraka.$(NAMESPACE).svc:2379'}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: OSTRAKA_LISTEN_ETCD_HTTP, value: '0.0.0.0:2381'}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: OSTRAKA_ADVERTISE_ETCD_HTTP, value: '$(OSTRAKA_NODE).ostraka.$(NAMESPACE).svc:2381'}}
      - {op: add, path: /spec/template/spec/containers/0/ports/-, value: {name: etcd, containerPort: 2379}}
      - {op: add, path: /spec/template/spec/containers/0/ports/-, value: {name: etcd-http, containerPort: 2381}}
