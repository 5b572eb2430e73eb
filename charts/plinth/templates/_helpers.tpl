{{/* The name of the StatefulSet and of the clients' Service, and the prefix of all other names. */}}
{{- define "plinth.name" -}}
{{- $chart := .Values.nameOverride | default "plinth" -}}
{{- $name := .Values.fullnameOverride | default (ternary .Release.Name (print .Release.Name "-" $chart) (contains $chart .Release.Name)) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail (printf "%s must be a letter and up to 51 letters, digits and hyphens; choose another release name, or set fullnameOverride" $name) -}}
{{- end -}}
{{ $name }}
{{- end }}

{{/*
The labels that select a cluster's pods, and so can never change. A parent chart's alias counts only together with
`fullnameOverride`, because existing releases have the name "plinth" under any alias.
*/}}
{{- define "plinth.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default (ternary "plinth" .Chart.Name (empty .Values.fullnameOverride)) | quote }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The labels of all objects. Pods lack the chart's version, or every new chart would restart them. */}}
{{- define "plinth.objectLabels" -}}
{{ include "plinth.labels" . }}
app.kubernetes.io/part-of: plinth
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ quote .Release.Service }}
helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" | quote }}
{{- end }}

{{/* The labels of the nodes' pods, as opposed to those of hooks. */}}
{{- define "plinth.nodeLabels" -}}
{{ include "plinth.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* An object's metadata. Takes the root context, the suffix of the name, and optionally further labels. */}}
{{- define "plinth.metadata" -}}
name: {{ include "plinth.name" (first .) }}{{ index . 1 }}
namespace: {{ quote (first .).Release.Namespace }}
labels: {{- merge (dict) (slice . 2 | first | default dict) (include "plinth.objectLabels" (first .) | fromYaml) | toYaml | nindent 2 }}
{{- end }}

{{/* The nodes' names, separated by commas. */}}
{{- define "plinth.nodes" -}}
{{ range until (int .Values.replicas) }}{{ if . }},{{ end }}{{ include "plinth.name" $ }}-{{ . }}{{ end }}
{{- end }}

{{- define "plinth.host" -}}
{{ include "plinth.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "plinth.secret" -}}
{{ .Values.existingSecret | default (include "plinth.name" .) }}
{{- end }}

{{/* The Secret with the certificate, or nothing without TLS. */}}
{{- define "plinth.tlsSecret" -}}
{{- if eq (include "plinth.settings" . | fromJson).tls "generated" }}
{{- include "plinth.name" . }}-certificate
{{- else if .Values.tls.issuerRef }}
{{- include "plinth.name" . }}-tls
{{- else }}
{{- .Values.tls.existingSecret }}
{{- end }}
{{- end }}

{{/* The hosts in the nodes' certificate, as a YAML list. */}}
{{- define "plinth.certificateHosts" -}}
- plinth.internal
- localhost
- {{ include "plinth.name" . | quote }}
- {{ include "plinth.name" . }}.{{ .Release.Namespace }}
- {{ include "plinth.host" . }}
- {{ include "plinth.host" . }}.{{ .Values.clusterDomain }}
{{- range .Values.tls.dnsNames }}
- {{ quote . }}
{{- end }}
{{- end }}

{{/* The Secret with Prometheus' client certificate. */}}
{{- define "plinth.monitorSecret" -}}
{{- $suffix := ternary "-monitor-certificate" "-monitor-tls" (empty .Values.tls.issuerRef) }}
{{- .Values.podMonitor.tlsSecret | default (print (include "plinth.name" .) $suffix) }}
{{- end }}

{{- define "plinth.secretNames" -}}
{{ include "plinth.secret" . }},{{ include "plinth.tlsSecret" . }}
{{- end }}

{{- define "plinth.scheme" -}}
http{{ if include "plinth.tlsSecret" . }}s{{ end }}
{{- end }}

{{/* The name of the file with a user's token, which changes with its source. Takes the user's name and settings. */}}
{{- define "plinth.tokenFile" -}}
token-{{ first . }}{{ with (last .).existingSecret }}.{{ . }}{{ end }}
{{- end }}

{{/* `users` in the format of `plinth users apply`. Takes the root context, and true to include tokens from an existingSecret. */}}
{{- define "plinth.usersFile" -}}
{{- $users := dict }}
{{- range $name, $user := include "plinth.users" (first .) | fromJson }}
{{- range $grant, $prefixes := pick $user "read" "write" "watch" }}
{{- if and (kindIs "slice" $prefixes) (has "" $prefixes) }}
{{- fail (printf "users.%s.%s has an empty prefix. For all keys, write `%s: true`, or pass --set users.%s.%s=true" $name $grant $grant $name $grant) }}
{{- end }}
{{- end }}
{{- $entry := pick $user "read" "write" "watch" "administer" }}
{{- /* The file names every limit, because a user keeps those that it leaves out. */}}
{{- $_ := set $entry "requests_per_second" (int64 $user.requestsPerSecond) }}
{{- $_ := set $entry "storage_bytes" (int64 $user.storageBytes) }}
{{- $_ := set $entry "bytes_per_second" (int64 $user.bytesPerSecond) }}
{{- $_ := set $entry "watches" (int64 $user.watches) }}
{{- $_ := set $entry "exempt" ($user.exempt | default list) }}
{{- if and (ne $name "anonymous") (or (last $) (not $user.existingSecret)) }}
{{- $_ := set $entry "token_file" (include "plinth.tokenFile" (list $name $user)) }}
{{- end }}
{{- $_ := set $users $name $entry }}
{{- end }}
{{- toJson $users }}
{{- end }}

{{/* The flags for access to the bucket, as a YAML list. The files are those of the nodes' pods. */}}
{{- define "plinth.bucketFlags" -}}
{{- range list .Values.backup.url .Values.restore.url .Values.standbyOf }}
{{- if and (hasPrefix "az://" (. | default "")) (not $.Values.bucket.endpoint) }}
{{- fail "an az:// URL needs bucket.endpoint, such as https://ACCOUNT.blob.core.windows.net" }}
{{- end }}
{{- end }}
{{- with .Values.bucket }}
{{- if and .credentialsSecret .instanceCredentials }}
{{- fail "set either bucket.credentialsSecret or bucket.instanceCredentials" }}
{{- end }}
{{- with .endpoint }}
- {{ print "--endpoint=" . | quote }}
{{- end }}
{{- with .region }}
- {{ print "--region=" . | quote }}
{{- end }}
{{- if .credentialsSecret }}
- --credentials-file=/secrets/bucket-credentials
{{- end }}
{{- if .instanceCredentials }}
- --instance-credentials
{{- end }}
{{- with .encryptionSecret }}
{{- /* The cluster remembers each destination's key by its path, so another key must have another path. */}}
- --key-file=/secrets/backup-keys/{{ . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all pods share. */}}
{{- define "plinth.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- if .Values.openshift }}
securityContext: {{ omit (.Values.podSecurityContext | default dict) "runAsUser" "runAsGroup" "fsGroup" | toJson }}
{{- else }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $field, $value := pick .Values "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. */}}
{{- define "plinth.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end }}

{{/* The variables with which `plinth` acts as the administrator. Takes the root context and the gateway's host. */}}
{{- define "plinth.clientEnv" -}}
- {name: PLINTH_URL, value: "{{ include "plinth.scheme" (first .) }}://{{ last . }}:4000"}
- {name: PLINTH_ADMIN_TOKEN_FILE, value: /secrets/admin-token}
{{- if include "plinth.tlsSecret" (first .) }}
- {name: PLINTH_CA, value: /secrets/tls/ca.crt}
{{- end }}
{{- end }}

{{/* A hook's container, without its name and arguments. It ends with `env`, so that callers can add to that. */}}
{{- define "plinth.client" -}}
{{ include "plinth.container" . }}
{{- /* `helm upgrade --reuse-values` supplies no defaults for values that are newer than the release. */}}
resources: {{ (.Values.hooks).resources | default (dict "requests" (dict "cpu" "50m") "limits" (dict "memory" "128Mi")) | toJson }}
volumeMounts: [{name: secrets, mountPath: /secrets}]
env: {{- include "plinth.clientEnv" (list . (include "plinth.host" .)) | nindent 2 }}
{{- end }}

{{/* The sources of a hook's volume `secrets`. It gets neither the cluster's secret nor the certificate's key. */}}
{{- define "plinth.clientSecrets" -}}
- secret: {name: {{ include "plinth.secret" . | quote }}, items: [{key: admin-token, path: admin-token}]}
{{- with include "plinth.tlsSecret" . }}
- secret: {name: {{ quote . }}, items: [{key: ca.crt, path: tls/ca.crt}]}
{{- end }}
{{- end }}
