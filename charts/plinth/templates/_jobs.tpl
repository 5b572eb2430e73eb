{{/*
"true" if Helm is connected to Kubernetes, and will therefore run each hook at its time. Empty under `helm template`,
whose output may be applied all at once. Only a real lookup returns a list, and Helm lists Jobs anyway to wait for hooks.
*/}}
{{- define "plinth.runsHooks" -}}
{{ if lookup "batch/v1" "Job" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/*
A Job's name that changes with its work, because Kubernetes neither updates nor repeats a Job. A token may have changed
with any revision.
Takes the root context, the suffix of the name, and the Job's spec.
*/}}
{{- define "plinth.hashedName" -}}
{{- $root := first . }}
{{- $hash := print (last .) (include "plinth.users" $root) $root.Release.Revision | sha256sum | trunc 8 }}
{{- include "plinth.name" $root | trunc 44 | trimSuffix "-" }}{{ index . 1 }}-{{ $hash }}
{{- end }}

{{/* The metadata of a Job or a test's pod. Takes the root context, the name, and the hooks, if any. */}}
{{- define "plinth.hookMetadata" -}}
{{- $root := first . }}
{{- $values := $root.Values.hooks | default dict }}
{{- $annotations := dict }}
{{- with last . }}
{{- $annotations = dict "helm.sh/hook" . "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- end -}}
name: {{ index . 1 }}
namespace: {{ quote $root.Release.Namespace }}
labels: {{- merge (include "plinth.objectLabels" $root | fromYaml) ($values.labels | default dict) | toYaml | nindent 2 }}
{{- with merge $annotations ($values.annotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* A Job's pod template, up to its containers. */}}
{{- define "plinth.jobPod" -}}
{{- $values := .Values.hooks | default dict -}}
metadata:
  labels: {{ merge (include "plinth.labels" . | fromYaml) ($values.podLabels | default dict) | toJson }}
  {{- with $values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- include "plinth.pod" . | nindent 2 }}
  restartPolicy: OnFailure
  terminationGracePeriodSeconds: 1
{{- end }}

{{/* A key that the ConfigMap has only while the values that the Jobs apply are the present ones. */}}
{{- define "plinth.valuesKey" -}}
{{- $values := pick .Values "replicas" "open" "pruneUsers" "parameters" "bucket" "backup" -}}
values-{{ print (toJson $values) (include "plinth.users" .) | sha256sum | trunc 16 }}
{{- end }}

{{/*
A container that applies values, and no longer starts once they have changed. `kubectl apply` leaves earlier Jobs running,
and their retries would undo the change. The kubelet resolves a variable at each start, whereas mounted files lag.
*/}}
{{- define "plinth.fencedClient" -}}
{{ include "plinth.client" . }}
  - {name: VALUES_FENCE, valueFrom: {configMapKeyRef: {name: {{ include "plinth.name" . }}, key: {{ include "plinth.valuesKey" . }}}}}
{{- end }}

{{/*
The beginning of a script whose commands a standby would refuse. The values cannot tell whether the cluster is one,
because a switch changes the roles of two releases without an upgrade. If the status cannot be read, the script goes on.
*/}}
{{- define "plinth.skipOnStandby" -}}
if plinth status --json | grep -q '"standby":{'; then echo "skipped, because the cluster is a standby"; exit; fi
{{- end }}

{{/* The entry point of a container whose command a standby would refuse. */}}
{{- define "plinth.unlessStandby" -}}
command:
  - sh
  - -c
  - |
    {{ include "plinth.skipOnStandby" . }}
    exec plinth "$@"
  - sh
{{- end }}

{{/*
The container that applies `users` and `open: false`. Nothing here opens a cluster, which its clients may have closed.

It first removes the users that the chart has created and no longer declares, so that another can take over a token. Before
that it switches authentication on, because nodes of 0.5.0 open the cluster when its last user goes. Status 3 is "not found".
*/}}
{{- define "plinth.usersContainer" -}}
{{- $runsHooks := include "plinth.runsHooks" . -}}
- name: users
  command:
    - sh
    - -ec
    - |
      {{ include "plinth.skipOnStandby" . }}
      for user in $CREATED_USERS; do
        case " $DECLARED_USERS " in *" $user "*) continue ;; esac
        {{- if not (include "plinth.settings" . | fromJson).open }}
        plinth users enable
        {{- end }}
        plinth users remove "$user" --yes || [ $? = 3 ]
      done
      plinth "$@"
      {{- if eq (toString .Values.open) "false" }}
      plinth users enable
      {{- end }}
    - sh
  args: [users, apply, /secrets/users.json{{ if and .Values.pruneUsers .Values.users (not $runsHooks) }}, --prune{{ end }}]
  {{- include "plinth.fencedClient" . | nindent 2 }}
    {{- if $runsHooks }}
    - {name: DECLARED_USERS, value: {{ include "plinth.users" . | fromJson | keys | sortAlpha | join " " | quote }}}
    - {name: CREATED_USERS, valueFrom: {configMapKeyRef: {name: {{ include "plinth.name" . }}-state, key: users, optional: true}}}
    {{- end }}
{{- end }}

{{/* The volume of a Job that applies `users`. */}}
{{- define "plinth.usersVolume" -}}
{{- $name := include "plinth.name" . -}}
- name: secrets
  projected:
    defaultMode: 0440
    sources:
      {{- include "plinth.clientSecrets" . | nindent 6 }}
      - configMap: {name: {{ $name }}, items: [{key: users.json, path: users.json}]}
      {{- range $user, $settings := omit (include "plinth.users" . | fromJson) "anonymous" }}
      {{- with $settings.existingSecret }}
      - secret:
          name: {{ quote . }}
          items: [{key: token, path: {{ include "plinth.tokenFile" (list $user $settings) | quote }}}]
          optional: true
      {{- end }}
      {{- end }}
      # This comes last, so that after a rollback its files replace those of Secrets that are no longer in use.
      - secret: {name: {{ $name }}-token-copies, optional: true}
{{- end }}
