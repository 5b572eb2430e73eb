{{- /*
Applies `users` without waiting for a hook. With `--wait`, hooks run only once all pods of the release are ready, and in a
parent chart some of those need their user to become ready. The hook repeats the command, so that Helm reports a failure.
*/}}
{{- define "plinth.usersJob" -}}
# The command fails until the cluster has started.
backoffLimit: 1000
template:
  {{- include "plinth.jobPod" . | nindent 2 }}
    containers: {{- include "plinth.usersContainer" . | nindent 6 }}
    volumes: {{- include "plinth.usersVolume" . | nindent 6 }}
{{- end }}

{{- if include "plinth.users" . | fromJson }}
{{- $spec := include "plinth.usersJob" . -}}
apiVersion: batch/v1
kind: Job
metadata: {{- include "plinth.hookMetadata" (list . (include "plinth.hashedName" (list . "-users" $spec)) "") | nindent 2 }}
spec: {{- $spec | nindent 2 }}
{{- end }}
