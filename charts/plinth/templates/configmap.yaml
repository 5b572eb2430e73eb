{{- $hosts := list }}
{{- range include "plinth.nodes" . | splitList "," }}
{{- $hosts = append $hosts (printf "%s.%s-peers.%s.svc" . (include "plinth.name" $) $.Release.Namespace) }}
{{- end -}}

apiVersion: v1
kind: ConfigMap
metadata: {{- include "plinth.metadata" (list . "") | nindent 2 }}
data:
  # Every node is listed, so that no new cluster is founded while any of them has data. The pods' resolver adds the
  # cluster's domain. They read the list only at their start, so an upgrade could not correct a wrong one.
  join: {{ join "," $hosts }}
  users.json: {{ include "plinth.usersFile" (list . true) | quote }}
  # The nodes mount no existingSecret of a user, so a Job sets those tokens.
  founding-users.json: {{ include "plinth.usersFile" (list . false) | quote }}
  # The next upgrade keeps those of these that it has no value for.
  settings: {{ include "plinth.settings" . | quote }}
  # The Jobs of these values cannot start without this key.
  {{ include "plinth.valuesKey" . }}: current
