{{- /* Takes a map of the root context, a worker group's values and its labels. */}}
{{- define "blixard.workerPod" }}
{{- $root := .root }}
{{- $group := .group }}
{{- $cluster := include "blixard.isCluster" $root }}
{{- $stateful := int $group.persistentSandboxes }}
metadata: {labels: {{ .labels }}}
spec:
  {{- include "blixard.pod" (list $root $group) | nindent 2 }}
  terminationGracePeriodSeconds: {{ add $group.graceSeconds 30 }}
  containers:
    - name: worker
      args:
        - worker
        {{- if $group.app }}
        - {{ print "--app=" $group.app | quote }}
        - --processes={{ $group.processes }}
        - --concurrency={{ $group.concurrency }}
        {{- else }}
        - --slots={{ $group.slots }}
        {{- end }}
        {{- range $group.queues }}
        - {{ print "--queue=" . | quote }}
        {{- end }}
        {{- if $stateful }}
        - --sandboxes={{ $stateful }}
        {{- end }}
        {{- if $group.sandboxes }}
        - --require=standard
        {{- end }}
      {{- include "blixard.container" (list $root $group) | nindent 6 }}
      {{- include "blixard.probes" "http" | nindent 6 }}
      env:
        {{- if $cluster }}
        - {name: BLIXARD_SERVER, value: "https://{{ include "blixard.peers" $root | replace "," ":3020,https://" }}:3020"}
        - {name: BLIXARD_SERVER__CA_FILE, value: /run/ca/tls.crt}
        {{- else }}
        - {name: BLIXARD_SERVER, value: {{ include "blixard.url" $root | quote }}}
        {{- end }}
        - {name: BLIXARD_SERVER__TOKEN_FILE, value: /run/tokens/worker}
        - {name: BLIXARD_SERVER__SHUTDOWN_GRACE, value: {{ int $group.graceSeconds }}s}
        - {name: BLIXARD_WORKER__HEALTH_HOST, value: {{ quote $root.Values.listen }}}
        - {name: BLIXARD_WORKER__HEALTH_PORT, value: "3020"}
        {{- range $group.env }}
        - {{ toJson . }}
        {{- end }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/blixard}
        - {name: tmp, mountPath: /tmp}
        - {name: token, mountPath: /run/tokens, readOnly: true}
        {{- if $cluster }}
        - {name: ca, mountPath: /run/ca, readOnly: true}
        {{- end }}
  volumes:
    {{- if not $stateful }}
    - {name: data, emptyDir: {}}
    {{- end }}
    - {name: tmp, emptyDir: {}}
    - name: token
      {{- if $group.tokenSecret }}
      secret: {secretName: {{ quote $group.tokenSecret }}, defaultMode: 0440, items: [{key: token, path: worker}]}
      {{- else }}
      secret: {secretName: {{ include "blixard.tokenSecret" $root }}, defaultMode: 0440, items: [{key: worker, path: worker}]}
      {{- end }}
    {{- if $cluster }}
    - name: ca
      secret: {secretName: {{ include "blixard.caSecret" $root }}, defaultMode: 0440, items: [{key: tls.crt, path: tls.crt}]}
    {{- end }}
{{- end }}
