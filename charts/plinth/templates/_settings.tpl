{{/*
A release keeps `open`, `tls.enabled`, `zones` and `defaultUser` until a value changes them. A plain default would not do:
an upgrade of an open cluster would lock out its clients, and that of a cluster on one host would leave its pods pending.

| the release                             | takes an unset value from      |
|-----------------------------------------|--------------------------------|
| is new                                  | the safe default               |
| runs                                    | its ConfigMap                  |
| runs the chart of 0.5.0 or earlier      | its users and its pods         |
| is installed again on its volumes       | the ConfigMap of state.yaml    |
| is unknown, as under `helm template`    | nowhere: the rendering fails   |
*/}}

{{/* The settings of the existing release as JSON, with `isNew` if there is none. Those that are unknown are missing. */}}
{{- define "plinth.previousSettings" -}}
{{- $name := include "plinth.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $config := (lookup "v1" "ConfigMap" $namespace $name).data | default dict }}
{{- $previous := dict }}

{{- if $config.settings }}
{{- $previous = fromJson $config.settings }}
{{- else if $config.join }}
{{- /* That chart did not record its backup. The cluster itself refuses one that is new and has made no choice. */}}
{{- $previous = dict "open" (eq (get $config "users.json") "{}") "backup" .Values.backup.url }}
{{- if not $previous.open }}
{{- $_ := set $previous "defaultUser" false }}
{{- end }}
{{- with dig "spec" "template" "spec" dict (lookup "apps/v1" "StatefulSet" $namespace $name) }}
{{- $isOnePerHost := dig "affinity" "podAntiAffinity" "requiredDuringSchedulingIgnoredDuringExecution" list . }}
{{- $_ := set $previous "zones" (ternary (ternary "pod" "host" (empty $isOnePerHost)) "topology" (empty .topologySpreadConstraints)) }}
{{- $_ := set $previous "tls" (ternary "supplied" "off" (has "--tls-dir=/secrets/tls" (first .containers).args)) }}
{{- end }}
{{- else if lookup "v1" "PersistentVolumeClaim" $namespace (print "data-" $name "-0") }}
{{- $previous = dig "data" "settings" "{}" (lookup "v1" "ConfigMap" $namespace (print $name "-state")) | fromJson }}
{{- else if include "plinth.runsHooks" . }}
{{- $previous = dict "isNew" true "open" false "tls" "generated" "zones" "host" }}
{{- end }}
{{- toJson $previous }}
{{- end }}

{{/* Where the certificate comes from: "supplied", "generated", "off", or nothing if unknown. Takes `tls` and the previous source. */}}
{{- define "plinth.tlsSource" -}}
{{- $tls := first . }}
{{- $isSet := kindIs "bool" $tls.enabled }}
{{- if and $tls.existingSecret $tls.issuerRef }}
{{- fail "set either tls.existingSecret or tls.issuerRef" }}
{{- else if or $tls.existingSecret $tls.issuerRef }}
{{- if and $isSet (not $tls.enabled) }}
{{- fail "tls.enabled is false, so remove tls.existingSecret and tls.issuerRef" }}
{{- end -}}
supplied
{{- else if $isSet }}
{{- ternary "generated" "off" $tls.enabled }}
{{- else if eq (last .) "supplied" }}
{{- fail "this release has its certificate from tls.existingSecret or tls.issuerRef. Set that value again, or set tls.enabled=true for a new authority that no client trusts yet" }}
{{- else }}
{{- last . }}
{{- end }}
{{- end }}

{{/* The values, completed by the previous settings, as JSON. */}}
{{- define "plinth.resolveSettings" -}}
{{- $previous := include "plinth.previousSettings" . | fromJson }}
{{- $settings := dict "tls" (include "plinth.tlsSource" (list .Values.tls ($previous.tls | default ""))) "backup" .Values.backup.url }}
{{- $_ := set $settings "zones" (.Values.zones | default $previous.zones) }}
{{- range list "open" "defaultUser" }}
{{- $_ := set $settings . (ternary (get $.Values .) (get $previous .) (kindIs "bool" (get $.Values .))) }}
{{- end }}

{{- $unknown := list }}
{{- if not (kindIs "bool" $settings.open) }}
{{- $unknown = append $unknown "open (false, or true if callers need no token)" }}
{{- end }}
{{- if not $settings.tls }}
{{- $unknown = append $unknown "tls.enabled (true, or false for plaintext)" }}
{{- end }}
{{- if not $settings.zones }}
{{- $unknown = append $unknown "zones (host, topology or pod)" }}
{{- end }}
{{- if and .Values.users (not (include "plinth.runsHooks" .)) (not (kindIs "bool" .Values.pruneUsers)) }}
{{- $unknown = append $unknown "pruneUsers (true removes the users that `users` does not name, except those from etcd's API)" }}
{{- end }}
{{- with $unknown }}
{{- fail (printf "the chart cannot see how this cluster has run so far, as with rendered manifests or on the volumes of an earlier chart. Set %s. The defaults of 0.5.0 were open=true without users, tls.enabled=false and zones=pod" (join "; " .)) }}
{{- end }}

{{- if and $settings.open .Values.users }}
{{- fail "this release is open, so `users` would protect nothing. Set open=false, which refuses callers without a token unless the user anonymous admits them" }}
{{- end }}

{{- /* A release of 0.5.0 counts as open for lack of users, but nobody has asked it to found an open cluster. */}}
{{- $_ := set $settings "foundsOpen" (and $settings.open (or .Values.open $previous.foundsOpen false)) }}

{{- /* The choice is made when the release is first closed. A standby has its primary's users. */}}
{{- if and (not $settings.open) (not (kindIs "bool" $settings.defaultUser)) }}
{{- $_ := set $settings "defaultUser" (not (or .Values.users .Values.standbyOf (not (include "plinth.runsHooks" .)))) }}
{{- end }}
{{- if and $settings.open .Values.defaultUser }}
{{- fail "this release is open, so defaultUser would protect nothing; set open=false" }}
{{- end }}

{{- if and .Values.bucket.encryptionSecret .Values.backup.noEncryption }}
{{- fail "set either bucket.encryptionSecret or backup.noEncryption" }}
{{- end }}
{{- $isNewBackup := and .Values.backup.url (ne .Values.backup.url ($previous.backup | default "")) }}
{{- if and $isNewBackup (not .Values.bucket.encryptionSecret) (not .Values.backup.noEncryption) }}
{{- fail "backup.url needs bucket.encryptionSecret, a Secret whose `key` is from `openssl rand -hex 32` and has a copy outside this cluster, or else backup.noEncryption=true" }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{/* The settings of this revision as JSON. The root context caches them, because each lookup is a request to Kubernetes. */}}
{{- define "plinth.settings" -}}
{{- if not (hasKey . "plinthSettings") }}
{{- $_ := set . "plinthSettings" (include "plinth.resolveSettings" .) }}
{{- end }}
{{- .plinthSettings }}
{{- end }}

{{/* `users` with the default user, as JSON. */}}
{{- define "plinth.users" -}}
{{- $users := deepCopy .Values.users }}
{{- if and (include "plinth.settings" . | fromJson).defaultUser (not (hasKey $users "default")) }}
{{- $_ := set $users "default" (dict "read" true "write" true "watch" true) }}
{{- end }}
{{- toJson $users }}
{{- end }}
