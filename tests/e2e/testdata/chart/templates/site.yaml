apiVersion: chart.example.com/v1
kind: Greeting
metadata: {name: site}
spec: {text: {{ .Values.greeting | quote }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: site
          image: {{ .Values.image }}
          command: [sleep, "3600"]
          env: [{name: GREETING, value: {{ .Values.greeting | quote }}}]
