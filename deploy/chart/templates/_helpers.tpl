{{- define "blixard.name" }}{{ .Values.fullnameOverride | default .Release.Name }}{{ end }}
{{- define "blixard.isCluster" }}{{ if gt (int .Values.server.replicas) 1 }}true{{ end }}{{ end }}
{{- define "blixard.scheme" }}http{{ if include "blixard.isCluster" . }}s{{ end }}{{ end }}
{{- define "blixard.host" }}{{ include "blixard.name" . }}.{{ .Release.Namespace }}.svc{{ end }}
{{- define "blixard.url" }}{{ include "blixard.scheme" . }}://{{ include "blixard.host" . }}:3020{{ end }}
{{- define "blixard.nodeDomain" }}{{ include "blixard.name" . }}-nodes.{{ .Release.Namespace }}.svc{{ end }}
{{- define "blixard.tokenSecret" }}{{ .Values.tokenSecret | default (print (include "blixard.name" .) "-tokens") }}{{ end }}
{{- define "blixard.caSecret" }}{{ .Values.caSecret | default (print (include "blixard.name" .) "-ca") }}{{ end }}

{{- define "blixard.peers" }}
{{- range $i := until (int .Values.server.replicas) }}
{{- if $i }},{{ end }}{{ include "blixard.name" $ }}-{{ $i }}.{{ include "blixard.nodeDomain" $ }}
{{- end }}
{{- end }}

{{- /* Takes a list of the root context and a component's name. */}}
{{- define "blixard.labels" -}}
{app.kubernetes.io/name: blixard, app.kubernetes.io/instance: {{ include "blixard.name" (first .) | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{- /* The next two take a list of the root context and the values of the server or of a worker group. */}}
{{- define "blixard.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
nodeSelector: {{ toJson (last .).nodeSelector }}
tolerations: {{ toJson (last .).tolerations }}
{{- if (last .).sandboxes }}
{{- $version := (first .).Capabilities.KubeVersion.Version }}
{{- if semverCompare "<1.33.0-0" $version }}
{{- fail (print "sandboxes need Kubernetes 1.33 or newer, not " $version "; for trusted jobs, set sandboxes: false") }}
{{- end }}
hostUsers: false
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "blixard.container" }}
{{- $values := (first .).Values -}}
image: {{ (last .).image | default $values.image | required "set image to your build of deploy/Dockerfile" | quote }}
resources: {{ toJson (last .).resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  {{- if (last .).sandboxes }}
  procMount: Unmasked
  seccompProfile: {{ include "blixard.profile" $values.seccompProfile }}
  appArmorProfile: {{ include "blixard.profile" $values.appArmorProfile }}
  {{- end }}
{{- end }}

{{- /* Takes the values of the server or of a worker group. */}}
{{- define "blixard.claim" -}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ quote .storage }}}}
      {{- with .storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{- define "blixard.profile" }}
{{- if . }}{type: Localhost, localhostProfile: {{ quote . }}}{{ else }}{type: Unconfined}{{ end }}
{{- end }}

{{- /* Takes the scheme. */}}
{{- define "blixard.probes" -}}
startupProbe:
  httpGet: {path: /api/v1/health/live, port: 3020, scheme: {{ upper . }}}
  periodSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: /api/v1/health/live, port: 3020, scheme: {{ upper . }}}
  timeoutSeconds: 10
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /api/v1/health/ready, port: 3020, scheme: {{ upper . }}}
  timeoutSeconds: 8
{{- end }}

{{- /* Takes a list of a pod template in YAML and the values whose `pod` and `container` are merged into it. */}}
{{- define "blixard.customize" }}
{{- $template := fromYaml (first .) }}
{{- include "blixard.merge" (list (first $template.spec.containers) (last .).container) }}
{{- include "blixard.merge" (list $template (last .).pod) }}
{{- toYaml $template }}
{{- end }}

{{- /* Merges the second map into the first. Helm's own functions would replace lists, such as the chart's volumes. */}}
{{- define "blixard.merge" }}
{{- $target := first . }}
{{- range $key, $value := last . }}
{{- $existing := get $target $key }}
{{- if and (kindIs "map" $existing) (kindIs "map" $value) }}
{{- include "blixard.merge" (list $existing $value) }}
{{- else if and (kindIs "slice" $existing) (kindIs "slice" $value) }}
{{- $_ := set $target $key (concat $existing $value) }}
{{- else }}
{{- $_ := set $target $key $value }}
{{- end }}
{{- end }}
{{- end }}
