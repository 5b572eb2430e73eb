{{/* The name of the StatefulSet and of the clients' Service, and the prefix of all other names. */}}
{{- define "plinth.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-plinth") (contains "plinth" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail (printf "%s must be a letter and up to 51 letters, digits and hyphens; choose another release name" $name) -}}
{{- end -}}
{{ $name }}
{{- end }}

{{/* The labels of all objects and pods. */}}
{{- define "plinth.labels" -}}
app.kubernetes.io/name: plinth
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The labels of the nodes' pods, as opposed to those of hooks. */}}
{{- define "plinth.nodeLabels" -}}
{{ include "plinth.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* An object's metadata. Takes the root context and the suffix of the name. */}}
{{- define "plinth.metadata" -}}
name: {{ include "plinth.name" (first .) }}{{ last . }}
namespace: {{ quote (first .).Release.Namespace }}
labels: {{- include "plinth.labels" (first .) | nindent 2 }}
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
{{- if and .Values.tls.existingSecret .Values.tls.issuerRef -}}
{{- fail "set either tls.existingSecret or tls.issuerRef" -}}
{{- end -}}
{{ if .Values.tls.issuerRef }}{{ include "plinth.name" . }}-tls{{ else }}{{ .Values.tls.existingSecret }}{{ end }}
{{- end }}

{{- define "plinth.secretNames" -}}
{{ include "plinth.secret" . }},{{ include "plinth.tlsSecret" . }}
{{- end }}

{{- define "plinth.scheme" -}}
http{{ if include "plinth.tlsSecret" . }}s{{ end }}
{{- end }}

{{/* The flags for access to the bucket, as a YAML list. The files are those of the nodes' pods. */}}
{{- define "plinth.bucketFlags" -}}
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
securityContext: {{ toJson .Values.podSecurityContext }}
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

{{/* A hook's container, without its name and arguments. */}}
{{- define "plinth.client" -}}
{{ include "plinth.container" . }}
env: {{- include "plinth.clientEnv" (list . (include "plinth.host" .)) | nindent 2 }}
resources: {requests: {cpu: 50m}, limits: {memory: 128Mi}}
volumeMounts: [{name: secrets, mountPath: /secrets}]
{{- end }}

{{/* The sources of a hook's volume `secrets`. It gets neither the cluster's secret nor the certificate's key. */}}
{{- define "plinth.clientSecrets" -}}
- secret: {name: {{ include "plinth.secret" . | quote }}, items: [{key: admin-token, path: admin-token}]}
{{- with include "plinth.tlsSecret" . }}
- secret: {name: {{ quote . }}, items: [{key: ca.crt, path: tls/ca.crt}]}
{{- end }}
{{- end }}
