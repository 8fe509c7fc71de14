{{- if not .Values.tokens.secret }}
{{- $last := (lookup "v1" "Secret" .Release.Namespace "rendezvousd-tokens").data | default dict }}
{{- $secrets := dict }}
{{- $file := "" }}
{{- range .Values.tokens.create }}
  {{- if or (eq .name "tokens") (hasKey $secrets .name) }}
    {{- fail (printf "tokens.create: the name %s is taken" .name) }}
  {{- end }}
  {{- $secret := get $last .name | b64dec | default (randAlphaNum 32) }}
  {{- $_ := set $secrets .name $secret }}
  {{- $pattern := include "rendezvousd.pattern" (list . $last) }}
  {{- $file = printf "%s%s:%s:%s:%s\n" $file .name (join "," .roles) $pattern $secret }}
{{- end }}
{{- if and .Values.serviceMonitor.enabled (not (hasKey $secrets .Values.serviceMonitor.tokenKey)) }}
  {{- fail (printf "serviceMonitor.tokenKey: tokens.create has no token %s" .Values.serviceMonitor.tokenKey) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: rendezvousd-tokens
data:
  tokens: {{ b64enc $file }}
  {{- range $name, $secret := $secrets }}
  {{ quote $name }}: {{ b64enc $secret }}
  {{- end }}
{{- end }}
