{{- /* Completes the ServiceMonitor. Both serve installations from 0.4.0 or earlier, and go with the value `serviceMonitor`. */}}
{{- if .Values.serviceMonitor.enabled }}
{{- $tlsSecret := include "plinth.tlsSecret" . }}
{{- $clientSecret := include "plinth.monitorSecret" . -}}
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
metadata: {{- include "plinth.metadata" (list . "" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  httpSDConfigs:
    # Unlike the clients' Service, this one also works while no pod is ready.
    - url: {{ include "plinth.scheme" . }}://{{ include "plinth.name" . }}-peers.{{ .Release.Namespace }}.svc:4000/v1/scrape_targets
      refreshInterval: 10s
      {{- with $tlsSecret }}
      tlsConfig: {serverName: plinth.internal, ca: {secret: {name: {{ quote . }}, key: ca.crt}}}
      {{- end }}
  scrapeInterval: {{ .Values.serviceMonitor.interval }}
  scheme: {{ include "plinth.scheme" . | upper }}
  {{- with $tlsSecret }}
  tlsConfig:
    serverName: plinth.internal
    ca: {secret: {name: {{ quote . }}, key: ca.crt}}
    cert: {secret: {name: {{ quote $clientSecret }}, key: tls.crt}}
    keySecret: {name: {{ quote $clientSecret }}, key: tls.key}
  {{- end }}
  relabelings:
    # Gateways and coordinators are left to the ServiceMonitor, which finds them even if the cluster is down.
    - {action: drop, sourceLabels: [__address__], regex: ".*:(4000|4400)"}
    - {action: replace, targetLabel: job, replacement: plinth}
    - {action: replace, targetLabel: namespace, replacement: {{ quote .Release.Namespace }}}
{{- end }}
