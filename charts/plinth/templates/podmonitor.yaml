{{- if (.Values.serviceMonitor).enabled }}
{{- fail "serviceMonitor has been removed: move its settings to podMonitor, and set podMonitor.enabled=true,serviceMonitor.enabled=false" }}
{{- end }}
{{- $monitor := .Values.podMonitor | default dict }}
{{- if $monitor.enabled }}
{{- $name := include "plinth.name" . }}
{{- $clientSecret := include "plinth.monitorSecret" . -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "plinth.metadata" (list . "" $monitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "plinth.nodeLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: foreman
      path: /metrics/node
      interval: {{ $monitor.interval | default "15s" }}
      scheme: {{ include "plinth.scheme" . }}
      {{- with include "plinth.tlsSecret" . }}
      tlsConfig:
        serverName: plinth.internal
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
        cert: {secret: {name: {{ quote $clientSecret }}, key: tls.crt}}
        keySecret: {name: {{ quote $clientSecret }}, key: tls.key}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: plinth}
        - {action: replace, targetLabel: plinth_cluster, replacement: {{ print .Release.Namespace "/" $name | quote }}}
        # A pod keeps its name when it restarts, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
