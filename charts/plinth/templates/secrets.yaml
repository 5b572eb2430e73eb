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

{{- range $user, $settings := omit .Values.users "anonymous" }}
{{- if not $settings.existingSecret }}
{{- $current := lookup "v1" "Secret" $.Release.Namespace (print $name "-user-" $user) }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "plinth.metadata" (list $ (print "-user-" $user)) | nindent 2 }}
data:
  token: {{ dig "data" "token" (print "plinth-" (randAlphaNum 48) | b64enc) $current }}
{{- end }}
{{- end }}
