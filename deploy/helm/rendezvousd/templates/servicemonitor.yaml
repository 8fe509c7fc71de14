{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: rendezvousd
  {{- with .Values.serviceMonitor.labels }}
  labels: {{ toJson . }}
  {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: rendezvousd
  endpoints:
    - port: http
      authorization:
        credentials:
          name: {{ .Values.tokens.secret | default "rendezvousd-tokens" | quote }}
          key: {{ quote .Values.serviceMonitor.tokenKey }}
      {{- with .Values.tls.secret }}
      scheme: https
      tlsConfig:
        serverName: rendezvousd.{{ $.Release.Namespace }}
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
{{- end }}
