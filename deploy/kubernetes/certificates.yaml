# Generated from ../chart by scripts/manifests.py. In your own copy, you can edit this file.
# One CA for nodes, one CA for clients, and the certificates that they issue. cert-manager renews the certificates, and the nodes
# reload them without a restart.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: ostraka-self-signed, labels: {app.kubernetes.io/name: ostraka}}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: ostraka-ca, labels: {app.kubernetes.io/name: ostraka}}
spec:
  ca: {secretName: ostraka-ca}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: ostraka-client-ca, labels: {app.kubernetes.io/name: ostraka}}
spec:
  ca: {secretName: ostraka-client-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: ostraka-ca, labels: {app.kubernetes.io/name: ostraka}}
spec:
  isCA: true
  commonName: Ostraka nodes
  secretName: ostraka-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never} # Issued certificates stay valid when the CA is renewed.
  issuerRef: {name: ostraka-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: ostraka-client-ca, labels: {app.kubernetes.io/name: ostraka}}
spec:
  isCA: true
  commonName: Ostraka clients
  secretName: ostraka-client-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never} # Issued certificates stay valid when the CA is renewed.
  issuerRef: {name: ostraka-self-signed, kind: Issuer}
---
# All pods share one certificate. They use the same template, so with one Secret per node, every pod would still mount all keys.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: ostraka-node, labels: {app.kubernetes.io/name: ostraka}}
spec:
  secretName: ostraka-node
  duration: 720h
  renewBefore: 240h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames: [
    # Nodes authenticate each other by these names, so the StatefulSet can grow to 40 pods without a new certificate.
    ostraka-0, ostraka-1, ostraka-2, ostraka-3, ostraka-4, ostraka-5, ostraka-6, ostraka-7, ostraka-8, ostraka-9,
    ostraka-10, ostraka-11, ostraka-12, ostraka-13, ostraka-14, ostraka-15, ostraka-16, ostraka-17, ostraka-18, ostraka-19,
    ostraka-20, ostraka-21, ostraka-22, ostraka-23, ostraka-24, ostraka-25, ostraka-26, ostraka-27, ostraka-28, ostraka-29,
    ostraka-30, ostraka-31, ostraka-32, ostraka-33, ostraka-34, ostraka-35, ostraka-36, ostraka-37, ostraka-38, ostraka-39,
    # Clients connect by these names, to a pod or to the client Service. Prometheus verifies ostraka-client.
    # The first one is also the value of OSTRAKA_TLS_NODE_NAMES in statefulset.yaml.
    "*.ostraka.ostraka.svc",
    "ostraka-client.ostraka.svc",
    "ostraka-client",
    "localhost",
  ]
  ipAddresses: [127.0.0.1]
  issuerRef: {name: ostraka-ca, kind: Issuer}
---
# The certificate of commands that run in a node's pod, with `kubectl exec`. A node's own certificate identifies no user.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: ostraka-admin, labels: {app.kubernetes.io/name: ostraka}}
spec:
  secretName: ostraka-admin
  commonName: "admin"
  duration: 720h
  renewBefore: 240h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
  issuerRef: {name: ostraka-client-ca, kind: Issuer}
---
# The certificate of the CronJob in backup.yaml.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: ostraka-backup, labels: {app.kubernetes.io/name: ostraka}}
spec:
  secretName: ostraka-backup
  commonName: "backup"
  duration: 720h
  renewBefore: 240h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
  issuerRef: {name: ostraka-client-ca, kind: Issuer}
---
# The certificate for one application. It needs tls.crt and tls.key from this Secret, and ca.crt from the Secret ostraka-node.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: ostraka-client, labels: {app.kubernetes.io/name: ostraka}}
spec:
  secretName: ostraka-client
  commonName: "client"
  duration: 720h
  renewBefore: 240h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
  issuerRef: {name: ostraka-client-ca, kind: Issuer}
