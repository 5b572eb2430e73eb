{{- $monitor := .Values.podMonitor | default dict }}
{{- if and $monitor.enabled (not $monitor.tlsSecret) }}
{{- if .Values.tls.existingSecret }}
{{- fail "with tls.existingSecret, set podMonitor.tlsSecret to a Secret with a client certificate for Prometheus" }}
{{- else if .Values.tls.issuerRef }}
# Prometheus gets its own certificate, because with the nodes' key it could pose as a node.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "plinth.metadata" (list . "-monitor") | nindent 2 }}
spec:
  secretName: {{ include "plinth.monitorSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth]
  commonName: prometheus
{{- end }}
{{- end }}
