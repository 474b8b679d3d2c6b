# Prints a greeting every minute and keeps the last three Jobs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [hello.yaml]
