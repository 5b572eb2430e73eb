{{- $hosts := list }}
{{- range include "plinth.nodes" . | splitList "," }}
{{- $hosts = append $hosts (printf "%s.%s-peers.%s.svc.%s" . (include "plinth.name" $) $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}

{{- $users := dict }}
{{- range $name, $user := .Values.users }}
{{- $entry := pick $user "read" "write" "watch" "administer" }}
{{- $_ := set $entry "requests_per_second" (int64 $user.requestsPerSecond) }}
{{- $_ := set $entry "storage_bytes" (int64 $user.storageBytes) }}
{{- if ne $name "anonymous" }}
{{- $_ := set $entry "token_file" (print "tokens/" $name) }}
{{- end }}
{{- $_ := set $users $name $entry }}
{{- end -}}

apiVersion: v1
kind: ConfigMap
metadata: {{- include "plinth.metadata" (list . "") | nindent 2 }}
data:
  # Every node is listed, so that no new cluster is founded while any of them has data.
  join: {{ join "," $hosts }}
  users.json: {{ toJson $users | quote }}
