{{- /* Secrets are generated once. An upgrade keeps the current contents, also if they were edited. */}}
{{- $name := include "plinth.name" . }}
{{- if not .Values.existingSecret }}
{{- $current := lookup "v1" "Secret" .Release.Namespace $name }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "plinth.metadata" (list . "") | nindent 2 }}
data:
  secret: {{ dig "data" "secret" (randAlphaNum 48 | b64enc) $current }}
  admin-token: {{ dig "data" "admin-token" (randAlphaNum 48 | b64enc) $current }}
{{- end }}

{{- $tokens := dict }}
{{- range $user, $settings := omit .Values.users "anonymous" }}
{{- if not $settings.existingSecret }}
{{- $current := lookup "v1" "Secret" $.Release.Namespace (print $name "-user-" $user) }}
{{- $_ := set $tokens $user (dig "data" "token" (print "plinth-" (randAlphaNum 48) | b64enc) $current) }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "plinth.metadata" (list $ (print "-user-" $user)) | nindent 2 }}
data:
  token: {{ get $tokens $user }}
{{- end }}
{{- end }}
---
# The users with which the nodes found a cluster. The pods would have to restart to mount another Secret, so this one has
# copies of the generated tokens. A token from a user's existingSecret is set by a Job.
apiVersion: v1
kind: Secret
metadata: {{- include "plinth.metadata" (list . "-founding-users") | nindent 2 }}
data:
  users.json: {{ include "plinth.usersFile" (list . $tokens) | b64enc }}
  {{- range $user, $token := $tokens }}
  token-{{ $user }}: {{ $token }}
  {{- end }}
