{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "plinth.metadata" (list . "" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  # The supplied alerts expect the job "plinth".
  jobLabel: app.kubernetes.io/part-of
  selector:
    matchLabels: {{- include "plinth.nodeLabels" . | nindent 6 }}
  endpoints:
    {{- range list "gateway" "coordinator" }}
    - port: {{ . }}
      interval: {{ $.Values.serviceMonitor.interval }}
      scheme: {{ include "plinth.scheme" $ }}
      # The metrics have their own label "service".
      honorLabels: true
      {{- with include "plinth.tlsSecret" $ }}
      tlsConfig: {serverName: plinth.internal, ca: {secret: {name: {{ quote . }}, key: ca.crt}}}
      {{- end }}
    {{- end }}
{{- end }}
