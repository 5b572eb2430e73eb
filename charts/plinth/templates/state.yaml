{{- /*
The ConfigMap NAME-state has what must not follow the revisions. It is a hook, so a rollback does not restore it, and it
outlives an uninstall. One hook writes it before a change. Another replaces it once the Job has configured the cluster.

| key           | before a change                                  | afterwards             |
|---------------|--------------------------------------------------|------------------------|
| `found-until` | until when a pod may prepare a new cluster       | absent                 |
| `users`       | every user that the chart may have created       | this revision's users  |
| `settings`    | the settings, for an install on the same volumes | the same               |

The second hook never runs if Helm is interrupted or times out, so the permission to found a cluster also expires.
*/}}
{{- define "plinth.state" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "plinth.metadata" (list (first .) "-state") | nindent 2 }}
  annotations: {helm.sh/hook: {{ index . 1 | quote }}, helm.sh/hook-weight: "1"}
data: {{ toJson (last .) }}
{{- end }}

{{- if include "plinth.runsHooks" . }}
{{- $name := include "plinth.name" . }}
{{- $users := include "plinth.users" . | fromJson | keys | sortAlpha }}
{{- $after := dict "settings" (include "plinth.settings" .) "users" (join " " $users) }}
{{- $previous := include "plinth.previousSettings" . | fromJson }}
{{- $live := (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-state")).data | default dict }}
{{- $before := pick $live "found-until" }}

{{- /* A subchart's first install can be an upgrade of its parent. */}}
{{- if or .Release.IsInstall (and $previous.isNew (not $live) (not .Chart.IsRoot)) }}
{{- $_ := set $before "found-until" (now | dateModify "1h" | unixEpoch) }}
{{- end }}

{{- if not $previous.isNew }}
{{- $applied := dig "data" "users.json" "{}" (lookup "v1" "ConfigMap" .Release.Namespace $name) | fromJson | keys }}
{{- $users = concat $users $applied ($live.users | default "" | splitList " ") | compact | uniq | sortAlpha }}
{{- end }}

{{- /* An upgrade that sets one value and forgets the others would lock out every client. */}}
{{- $declared := ternary (without $users "default") $users (or (not (empty $previous.defaultUser)) (has "default" (splitList " " $after.users))) }}
{{- if and $declared (not .Values.users) (not .Values.removeAllUsers) }}
{{- fail (printf "`users` is empty, which would remove %s. Pass the release's values with --values or --reuse-values, or set removeAllUsers=true" (join ", " $declared)) }}
{{- end }}
{{- $_ := set $before "users" (join " " $users) }}
{{- $_ := set $before "settings" $after.settings }}

{{- include "plinth.state" (list . "pre-install,pre-upgrade" $before) }}
{{- include "plinth.state" (list . "post-install,post-upgrade,post-rollback" $after) }}
{{- end }}
