{{- if .Values.tls.issuerRef -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "plinth.metadata" (list . "") | nindent 2 }}
spec:
  secretName: {{ include "plinth.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, server auth, client auth]
  # Plinth warns 30 days before a certificate expires.
  duration: 2160h
  renewBefore: 1080h
  commonName: plinth.internal
  dnsNames: {{- include "plinth.certificateHosts" . | nindent 4 }}
{{- end }}
