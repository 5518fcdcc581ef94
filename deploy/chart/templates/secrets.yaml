{{- /* Like the volumes, these outlive the release: a cluster cannot start without its CA. */}}
{{- if not .Values.tokenSecret }}
{{- $name := include "blixard.tokenSecret" . }}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range list "owner" "worker" "viewer" }}
  {{ . }}: {{ get $existing . | default (print "blx_" (randAlphaNum 48) | b64enc) }}
  {{- end }}
{{- end }}
{{- if and (include "blixard.isCluster" .) (not .Values.caSecret) }}
{{- $name := include "blixard.caSecret" . }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}
  annotations: {helm.sh/resource-policy: keep}
{{- with (lookup "v1" "Secret" .Release.Namespace $name).data }}
data: {{ toJson . }}
{{- else }}
{{- $ca := genCA $name 3650 }}
data: {tls.crt: {{ b64enc $ca.Cert }}, tls.key: {{ b64enc $ca.Key }}}
{{- end }}
{{- end }}
