{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: {{ include "blixard.name" . }}, labels: {{ toJson .Values.serviceMonitor.labels }}}
spec:
  selector: {matchLabels: {{ include "blixard.labels" (list . "server") }}}
  endpoints:
    - port: {{ include "blixard.scheme" . }}
      scheme: {{ include "blixard.scheme" . }}
      authorization: {credentials: {name: {{ include "blixard.tokenSecret" . }}, key: viewer}}
      {{- if include "blixard.isCluster" . }}
      tlsConfig:
        serverName: {{ include "blixard.host" . }}
        ca: {secret: {name: {{ include "blixard.caSecret" . }}, key: tls.crt}}
      {{- end }}
{{- end }}
