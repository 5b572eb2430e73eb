{{- $hosts := list }}
{{- range include "plinth.nodes" . | splitList "," }}
{{- $hosts = append $hosts (printf "%s.%s-peers.%s.svc.%s" . (include "plinth.name" $) $.Release.Namespace $.Values.clusterDomain) }}
{{- end -}}

apiVersion: v1
kind: ConfigMap
metadata: {{- include "plinth.metadata" (list . "") | nindent 2 }}
data:
  # Every node is listed, so that no new cluster is founded while any of them has data.
  join: {{ join "," $hosts }}
  users.json: {{ include "plinth.usersFile" (list . (omit .Values.users "anonymous")) | quote }}
