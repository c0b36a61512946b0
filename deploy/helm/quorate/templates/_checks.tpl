{{/* Values that the chart cannot honour. Each template prints a line for each problem. */}}

{{- define "quorate.check" -}}
{{- $problems := "" }}
{{- range list "unsupported" "insecure" "incomplete" "variables" "upgrade" }}
{{- $problems = print $problems (include (print "quorate.problems." .) $) }}
{{- end }}
{{- if trim $problems }}{{ fail (print "\n" $problems) }}{{ end }}
{{- end }}

{{- define "quorate.problems.unsupported" -}}
{{- if regexMatch "(^|/)etcd$" .Values.image.repository }}
image.repository: {{ .Values.image.repository }} is an image of etcd. Remove the section image, or name one of Quorate. If a parent chart sets it, override registry, repository and tag.
{{- end }}
{{- range $key := list "configuration" "existingConfigmap" "command" "args" }}
{{- if get $.Values $key }}
{{ $key }}: it would replace the settings for the cluster, its data and TLS. Set flags as variables in extraEnvVars.
{{- end }}
{{- end }}
{{- if (.Values.disasterRecovery.cronjob.command) }}
disasterRecovery.cronjob.command: the job runs only the chart's script. Add a job of your own with extraDeploy.
{{- end }}
{{- if (.Values.diagnosticMode).enabled }}
diagnosticMode.enabled: there is no such mode. Use kubectl debug.
{{- end }}
{{- if (.Values.volumePermissions).enabled }}
volumePermissions.enabled: the chart runs nothing as root. If fsGroup has no effect on your volumes, change their owner in initContainers.
{{- end }}
{{- if eq (.Values.podManagementPolicy | default "") "OrderedReady" }}
podManagementPolicy: nodes must start in parallel, because none is ready before they have a quorum.
{{- end }}
{{- if .Values.podAffinityPreset }}
podAffinityPreset: one machine would take all nodes with it. If you want that, set affinity.
{{- end }}
{{- end }}

{{- define "quorate.problems.insecure" -}}
{{- $auth := .Values.auth }}
{{- if and (hasKey $auth.rbac "enabled") (ne $auth.rbac.enabled $auth.rbac.create) }}
auth.rbac.enabled: it contradicts auth.rbac.create, which is its present name.
{{- end }}
{{- if not $auth.rbac.create }}
{{- if not $auth.rbac.allowNoneAuthentication }}
auth.rbac.allowNoneAuthentication: false needs auth.rbac.create.
{{- end }}
{{- if or $auth.rbac.rootPassword $auth.rbac.existingSecret }}
auth.rbac.create: it is false, so the password that you gave would protect nothing.
{{- end }}
{{- end }}
{{- range $kind := list "client" "peer" }}
{{- $tls := get $auth $kind }}
{{- if and (not $tls.secureTransport) (or $tls.enableAuthentication $tls.existingSecret $tls.useAutoTLS) }}
auth.{{ $kind }}.secureTransport: it is false, so the other settings for TLS would have no effect.
{{- end }}
{{- if and $tls.useAutoTLS (or $tls.enableAuthentication $tls.existingSecret $tls.caFilename) }}
auth.{{ $kind }}.useAutoTLS: self-signed certificates exclude enableAuthentication, existingSecret and caFilename.
{{- end }}
{{- end }}
{{- if and $auth.client.crlFilename (not (include "quorate.verifiesClients" .)) }}
auth.client.crlFilename: clients present no certificates, so none would be rejected. Set auth.client.enableAuthentication.
{{- end }}
{{- if and $auth.peer.crlFilename (not (include "quorate.hasCertificates" $auth.peer)) }}
auth.peer.crlFilename: nodes do not verify each other, so none would be rejected. Set auth.peer.secureTransport and existingSecret.
{{- end }}
{{- if and ($auth.tls).enabled (not $auth.client.secureTransport) }}
auth.tls.enabled: APISIX would use TLS, and the nodes would not. Set auth.client.secureTransport.
{{- end }}
{{- if and $auth.client.useAutoTLS .Values.balancer.enabled }}
auth.client.useAutoTLS: balancers cannot verify self-signed nodes. Use auth.client.existingSecret.
{{- end }}
{{- if and .Values.balancer.enabled (include "quorate.verifiesClients" .) (not $auth.client.clientCertFilename) }}
auth.client.clientCertFilename: balancers need a certificate without a common name, or all their clients would be that user.
{{- end }}
{{- with .Values.networkPolicy }}
{{- if and (not .enabled) (not (and .allowExternal .allowExternalEgress)) }}
networkPolicy.enabled: it is false, so allowExternal and allowExternalEgress would restrict nothing.
{{- end }}
{{- end }}
{{- end }}

{{- define "quorate.problems.incomplete" -}}
{{- range $kind := list "client" "peer" }}
{{- $tls := get $.Values.auth $kind }}
{{- if and (include "quorate.hasCertificates" $tls) (not $tls.existingSecret) }}
auth.{{ $kind }}.existingSecret: secureTransport needs a secret with certificates, or useAutoTLS.
{{- end }}
{{- end }}
{{- with .Values.auth.token }}
{{- if and (include "quorate.signsTokens" $) (not .privateKey.existingSecret) (not (regexMatch "^[RP]S" .signMethod)) }}
auth.token.privateKey.existingSecret: {{ .signMethod }} needs your key, because the chart only creates RSA keys.
{{- end }}
{{- end }}
{{- with .Values.startFromSnapshot }}
{{- if and .enabled (not (and .existingClaim .snapshotFilename)) }}
startFromSnapshot: it needs existingClaim and snapshotFilename.
{{- end }}
{{- end }}
{{- if .Values.startFromArchive.enabled }}
{{- if not (and .Values.startFromArchive.url (regexMatch "^[0-9]+$|^[0-9]{4}-" (include "quorate.archivePoint" .))) }}
startFromArchive: it needs url, and a revision or a time with its date in to, so that all nodes restore the same state.
{{- end }}
{{- if .Values.startFromSnapshot.enabled }}
startFromArchive: it excludes startFromSnapshot.
{{- end }}
{{- end }}
{{- if and .Values.webapp.enabled (not .Values.balancer.enabled) }}
webapp.enabled: clients reach web apps only through balancers. Set balancer.enabled.
{{- end }}
{{- /* Kubernetes allows a cron job 52 characters, and this leaves room for its suffix. */}}
{{- if gt (len (include "quorate.fullname" .)) 45 }}
fullnameOverride: {{ include "quorate.fullname" . }} has more than 45 characters. Choose a shorter name.
{{- end }}
{{- end }}

{{/* QUORATE_X takes precedence over ETCD_X, and the variables of Bitnami's scripts mean nothing to a node. */}}
{{- define "quorate.problems.variables" -}}
{{- $taken := list "INITIAL_CLUSTER" "BOOTSTRAP_EXPECT" "CONFIG_FILE" "ROOT_PASSWORD" "ROOT_PASSWORD_FILE" "START_FROM_SNAPSHOT" "DISASTER_RECOVERY" "WAL_DIR" }}
{{- range include "quorate.nodeEnv" . | fromYamlArray }}{{ $taken = trimPrefix "QUORATE_" .name | append $taken }}{{ end }}
{{- range .Values.extraEnvVars }}
{{- if has (regexReplaceAll "^(QUORATE|ETCD)_" .name "") $taken }}
extraEnvVars: {{ .name }} conflicts with what the chart sets. Remove it, and use the chart's value for it if there is one.
{{- end }}
{{- end }}
{{- end }}

{{/* These need the API server, so `helm template` does not find them. */}}
{{- define "quorate.problems.upgrade" -}}
{{- if .Release.IsUpgrade }}
{{- range (lookup "apps/v1" "StatefulSet" (include "quorate.namespace" .) "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- if eq (get $labels "app.kubernetes.io/instance") $.Release.Name }}
{{- if eq (get $labels "app.kubernetes.io/component") "etcd" }}
{{ .metadata.name }} runs etcd, and this upgrade would replace it with an empty store. Install another release, and move the data there.
{{- end }}
{{- end }}
{{- end }}
{{- with include "quorate.shrinking" . | fromYaml }}
{{- /* Up to five nodes vote, and any of them may be among those that go. */}}
{{- $least := div (min (int .from) 5 | add -1) 2 | sub (int .from) }}
{{- if lt (include "quorate.size" $ | int) $least }}
replicaCount: going from {{ .from }} nodes to fewer than {{ $least }} at once, or within 15 minutes, would lose the quorum if the wrong ones vote. Take smaller steps. Or remove the members first, and scale the StatefulSet with kubectl: Helm 4 then needs --force-conflicts to change the number again.
{{- end }}
{{- end }}
{{- $deletesVolumes := and .Values.persistentVolumeClaimRetentionPolicy.enabled (eq .Values.persistentVolumeClaimRetentionPolicy.whenScaled "Delete") }}
{{- if and (eq (int .Values.replicaCount) 0) (include "quorate.installedSize" . | int) (or $deletesVolumes (not .Values.persistence.enabled)) }}
replicaCount: 0 would delete all data, because the volumes do not outlast their pods.
{{- end }}
{{- end }}
{{- end }}

{{- define "quorate.warnings" -}}
{{- $values := .Values }}
{{- if not $values.persistence.enabled }}
persistence.enabled is false: all data is lost if a majority of the pods is deleted.
{{- end }}
{{- if not $values.auth.rbac.create }}
auth.rbac.create is false: unless authentication was enabled earlier, every client can read and change all data.
{{- end }}
{{- if not (or $values.networkPolicy.enabled (include "quorate.hasCertificates" $values.auth.peer)) }}
Without networkPolicy or auth.peer.existingSecret, every pod can read and change all data through the peer port.
{{- end }}
{{- range $kind := list "client" "peer" }}
{{- if (get $values.auth $kind).useAutoTLS }}
auth.{{ $kind }}.useAutoTLS encrypts connections, but nobody verifies the certificates.
{{- end }}
{{- end }}
{{- $installed := include "quorate.installed" (list . (include "quorate.fullname" .) (include "quorate.passwordKey" (list . "root"))) }}
{{- if and $installed $values.auth.rbac.rootPassword (ne $installed (b64enc $values.auth.rbac.rootPassword)) }}
auth.rbac.rootPassword has changed, but only in the secret. The old one is valid until you run: quorate user passwd root
{{- end }}
{{- if and (include "quorate.isOffline" .) $values.auth.rbac.create (not (or $values.auth.rbac.rootPassword $values.auth.rbac.existingSecret)) }}
auth.rbac: without an API server, each rendering makes new passwords, which the installed secret then refuses. Set existingSecret.
{{- end }}
{{- if and (include "quorate.scaledWithKubectl" .) (eq (include "quorate.installedSize" . | int) (int $values.replicaCount)) }}
The nodes were scaled with kubectl. With Helm 4, the next upgrade that changes replicaCount needs --force-conflicts.
{{- end }}
{{- if $values.disasterRecovery.enabled }}
disasterRecovery saves backups, but never restores one by itself, because that discards later writes.
{{- end }}
{{- if or $values.extraEnvVarsCM $values.extraEnvVarsSecret }}
Variables in extraEnvVarsCM and extraEnvVarsSecret cannot replace those of the chart, and ETCD_ROOT_PASSWORD sets no password.
{{- end }}
{{- if and $values.resourcesPreset (ne $values.resourcesPreset "none") (not $values.resources) }}
resourcesPreset has no effect: set resources.
{{- end }}
{{- if ($values.defrag).enabled }}
defrag has no effect: nodes free their disk space after each compaction.
{{- end }}
{{- if $values.maxProcs }}
maxProcs has no effect: it is a setting of Go.
{{- end }}
{{- if or $values.metrics.podMonitor.tlsConfig (eq ($values.metrics.podMonitor.scheme | default "") "https") }}
metrics.podMonitor.scheme and tlsConfig have no effect: metrics have a port of their own, without TLS.
{{- end }}
{{- if or $values.service.nodePorts.peer $values.service.nodePorts.metrics }}
service.nodePorts.peer and metrics have no effect: only the headless service has these ports.
{{- end }}
{{- end }}
