# Lets ../kubernetes-stateless build on the manifest.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [jabiru.yaml]
