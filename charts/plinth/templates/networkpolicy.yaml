{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "plinth.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "plinth.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The nodes and the hooks.
    - from:
        - podSelector:
            matchLabels: {{- include "plinth.labels" . | nindent 14 }}
      ports: [{port: 4000}, {port: 4400, endPort: 4401}, {port: 4500, endPort: 4599}]
    {{- /* A rule without peers would admit everyone. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{ toJson . }}
      ports: [{port: 4000}, {port: 2379}]
    {{- end }}
    {{- with .Values.networkPolicy.monitors }}
    - from: {{ toJson . }}
      ports: [{port: 4000}, {port: 4400}, {port: 4500, endPort: 4599}]
    {{- end }}
{{- end }}
