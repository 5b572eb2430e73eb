apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  index.html: {{ .Release.Revision | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {app: {{ .Release.Name }}}
  template:
    metadata:
      labels: {app: {{ .Release.Name }}}
      annotations: {revision: {{ .Release.Revision | quote }}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: pages, configMap: {name: {{ .Release.Name }}}}]
      containers:
        - name: main
          image: {{ .Values.image }}
          args: [httpd, -f, -p, "8080", -h, /pages]
          volumeMounts: [{name: pages, mountPath: /pages}]
