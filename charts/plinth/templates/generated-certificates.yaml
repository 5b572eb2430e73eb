{{- /*
Without `tls.existingSecret` and `tls.issuerRef`, the chart is its own authority. Only Helm reads the authority's key.

Nothing runs between upgrades that could renew a certificate, so all last ten years. An upgrade in the last five renews
the authority with the same key and name, so that old and new certificates are valid under both. A certificate is issued
again whenever its authority or its names have changed, and the nodes load it without a restart.
*/}}

{{- /* Takes the root context, the suffix of the Secret's name, the authority's data, the common name, addresses and hosts. */}}
{{- define "plinth.generatedCertificate" }}
{{- $root := first . }}
{{- $authority := index . 2 }}
{{- $data := (lookup "v1" "Secret" $root.Release.Namespace (print (include "plinth.name" $root) (index . 1))).data | default dict }}
{{- $request := rest . | toJson | sha256sum | b64enc }}
{{- if ne (get $data "request") $request }}
{{- $signer := buildCustomCert (get $authority "ca.crt") (get $authority "ca.key") }}
{{- $issued := genSignedCertWithKey (index . 3) (index . 4) (index . 5) 3650 $signer (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.crt" (get $authority "ca.crt") "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "request" $request }}
{{- end }}
{{- include "plinth.generatedSecret" (list $root (index . 1) $data) }}
{{- end }}

{{- if eq (include "plinth.settings" . | fromJson).tls "generated" }}
{{- $name := include "plinth.name" . }}
{{- $authority := (lookup "v1" "Secret" .Release.Namespace (print $name "-authority")).data | default dict }}
{{- if and (not $authority) (lookup "v1" "Secret" .Release.Namespace (print $name "-certificate")) }}
{{- fail (printf "the Secret %s-authority is missing. Put it back, or delete the Secret %s-certificate too, for a new authority that no client trusts yet" $name $name) }}
{{- end }}

{{- if ge (now | unixEpoch | int64) (get $authority "renew-after" | b64dec | int64) }}
{{- $key := get $authority "ca.key" | b64dec | default (genPrivateKey "ecdsa") }}
{{- $issued := genCAWithKey (print "Plinth " .Release.Namespace "/" $name | trunc 64) 3650 $key }}
{{- $authority = dict "ca.crt" (b64enc $issued.Cert) "ca.key" (b64enc $key) "renew-after" (now | dateModify "43800h" | unixEpoch | b64enc) }}
{{- end }}
{{- include "plinth.generatedSecret" (list . "-authority" $authority) }}

{{- $addresses := list "127.0.0.1" "::1" }}
{{- $hosts := list }}
{{- range include "plinth.certificateHosts" . | fromYamlArray }}
{{- if regexMatch "^[0-9.]+$|:" . }}
{{- $addresses = append $addresses . }}
{{- else }}
{{- $hosts = append $hosts . }}
{{- end }}
{{- end }}
{{- include "plinth.generatedCertificate" (list . "-certificate" $authority "plinth.internal" $addresses $hosts) }}

{{- /* Prometheus' certificate names no real host, so it cannot pose as a node. */}}
{{- $monitor := .Values.podMonitor | default dict }}
{{- if and $monitor.enabled (not $monitor.tlsSecret) }}
{{- include "plinth.generatedCertificate" (list . "-monitor-certificate" $authority "prometheus" list (list "prometheus.invalid")) }}
{{- end }}
{{- end }}
