apiVersion: v1
kind: Service
metadata:
  {{- include "plinth.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "plinth.nodeLabels" . | nindent 4 }}
  ports:
    - {name: api, port: 4000, targetPort: gateway}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: {{ .Values.etcd.port }}, targetPort: etcd}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "plinth.metadata" (list . "-peers") | nindent 2 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  # Nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- include "plinth.nodeLabels" . | nindent 4 }}
  ports:
    - {name: gateway, port: 4000}
    - {name: coordinator, port: 4400}
