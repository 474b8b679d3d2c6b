# A three-tier guestbook: a frontend, a backend and a store that holds the entries.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
- pairs: {app: guestbook}
  includeTemplates: true
resources: [store.yaml, backend.yaml, frontend.yaml]
configMapGenerator:
- {name: store, files: [cgi/entries]}
- {name: backend, files: [cgi/guestbook]}
- {name: frontend, files: [cgi/index]}
