# Two web servers, each with its own volume and DNS name: web-0.web and web-1.web.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [web.yaml]
