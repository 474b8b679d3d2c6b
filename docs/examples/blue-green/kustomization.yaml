# Two releases run side by side. The Service routes to blue until its selector is switched to green:
#   kubectl patch service web -p '{"spec":{"selector":{"release":"green"}}}'
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, blue.yaml, green.yaml]
