{{- /*
Secrets are generated once. An upgrade keeps the current contents, also if they were edited.

A rollback restores every object of a revision, so Secrets are not among those. They are hooks that only installs and
upgrades run, and only if the contents must change. `helm template` renders them as ordinary objects.
*/}}

{{- /* Takes the root context, the suffix of the name, and the data. */}}
{{- define "plinth.generatedSecret" }}
{{- $root := first . }}
{{- $data := last . }}
{{- $name := print (include "plinth.name" $root) (index . 1) }}
{{- $live := lookup "v1" "Secret" $root.Release.Namespace $name }}
{{- $liveData := $live.data | default dict }}
{{- $liveAnnotations := dig "metadata" "annotations" dict $live }}
{{- $annotations := dict }}
{{- $isRendered := true }}

{{- if and (hasKey $liveAnnotations "meta.helm.sh/release-name") (not (hasKey $liveAnnotations "helm.sh/resource-policy")) }}
{{- /* An earlier chart made it an object of the release. Helm would delete it if it left without this mark. */}}
{{- $annotations = dict "helm.sh/resource-policy" "keep" }}
{{- else if include "plinth.runsHooks" $root }}
{{- $isOwn := eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $live) $root.Release.Name }}
{{- if and $live (not $isOwn) (not (deepEqual (keys $liveData | sortAlpha) (keys $data | sortAlpha))) }}
{{- fail (printf "the Secret %s exists, but does not belong to this release; delete it, or set fullnameOverride" $name) }}
{{- end }}
{{- $isRendered = or (not $live) (ne (toJson $liveData) (toJson $data)) }}
{{- /* The weight puts it after the hook that may refuse to scale. The owner lets an earlier chart adopt it. */}}
{{- $annotations = dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "1" "helm.sh/resource-policy" "keep" }}
{{- $_ := set $annotations "meta.helm.sh/release-name" $root.Release.Name }}
{{- $_ := set $annotations "meta.helm.sh/release-namespace" $root.Release.Namespace }}
{{- end }}

{{- if $isRendered }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "plinth.metadata" (list $root (index . 1)) | nindent 2 }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data: {{ toJson $data }}
{{- end }}
{{- end }}

{{- define "plinth.newToken" -}}
{{ print "plinth-" (randAlphaNum 48) | b64enc }}
{{- end }}

{{- $name := include "plinth.name" . }}
{{- $namespace := .Release.Namespace }}
{{- if not .Values.existingSecret }}
{{- $data := (lookup "v1" "Secret" $namespace $name).data | default dict }}
{{- $generated := dict "secret" (randAlphaNum 48 | b64enc) "admin-token" (randAlphaNum 48 | b64enc) }}
{{- include "plinth.generatedSecret" (list . "" (merge $data $generated)) }}
{{- end }}

{{- /*
The Secret NAME-token-copies has the token files that `plinth.usersFile` names. The pods would have to restart to mount
another Secret, so they found a cluster with these copies of the generated tokens.
*/}}
{{- $copies := dict }}
{{- if .Release.IsUpgrade }}
{{- $copies = (lookup "v1" "Secret" $namespace (print $name "-token-copies")).data | default dict }}
{{- end }}
{{- $files := list }}
{{- $tokens := dict }}
{{- $ownSecrets := list }}
{{- range $user, $settings := omit (include "plinth.users" . | fromJson) "anonymous" }}
{{- $file := include "plinth.tokenFile" (list $user $settings) }}
{{- $files = append $files $file }}
{{- $data := (lookup "v1" "Secret" $namespace ($settings.existingSecret | default (print $name "-user-" $user))).data | default dict }}
{{- $_ := set $data "token" ($data.token | default (include "plinth.newToken" $)) }}
{{- $_ := set $tokens $user $data.token }}
{{- if $settings.existingSecret }}
{{- $ownSecrets = append $ownSecrets $settings.existingSecret }}
{{- $_ := unset $copies $file }}
{{- else }}
{{- $_ := set $copies $file $data.token }}
{{- include "plinth.generatedSecret" (list $ (print "-user-" $user) $data) }}
{{- end }}
{{- end }}

{{- /*
A rollback runs the Jobs of an earlier revision, which name the token files of that time. When a token is revoked, its file
therefore gets a new one, and so does its Secret if the chart has generated that. The chart of 0.3.0 has other files, which
its Jobs do not take from here.
*/}}
{{- $applied := dig "data" "users.json" "{}" (lookup "v1" "ConfigMap" $namespace $name) | fromJson }}
{{- range $user, $entry := omit $applied "anonymous" }}
{{- if and (hasPrefix "token-" $entry.token_file) (not (has $entry.token_file $files)) }}
{{- $token := include "plinth.newToken" $ }}
{{- $secret := print $name "-user-" $user }}
{{- $data := (lookup "v1" "Secret" $namespace $secret).data | default dict }}
{{- if and $data.token (eq $entry.token_file (print "token-" $user)) }}
{{- if has $secret $ownSecrets }}
{{- $token = $data.token }}
{{- else }}
{{- include "plinth.generatedSecret" (list $ (print "-user-" $user) (set $data "token" $token)) }}
{{- end }}
{{- end }}
{{- $_ := set $copies $entry.token_file $token }}
{{- end }}
{{- end }}

{{- /* The chart cannot write to an earlier existingSecret, so a rollback to it leaves the user with its present token. */}}
{{- range $user, $token := $tokens }}
{{- range keys $copies }}
{{- if hasPrefix (print "token-" $user ".") . }}
{{- $_ := set $copies . $token }}
{{- end }}
{{- end }}
{{- end }}
{{- include "plinth.generatedSecret" (list . "-token-copies" $copies) }}
