# Pods with the volumes, environments and security contexts that the charts they are named after use, around busybox.
# The annotation `until` is a text in the status of a pod that never becomes ready.
shared:
- &idle {name: main, image: "REGISTRY/busybox:1", command: [sh, -c, "trap exit TERM; sleep 1d & wait"]}
- &web {<<: *idle, command: [httpd, -f, -p, "8080", -h, /var/www]}
- &once {<<: *idle, name: init, command: [echo, done]}
- &restricted {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
- &fixed {limits: {cpu: 250m, memory: 64Mi}}

objects:
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: config}
  data: {app.ini: "[server]\nport = 80\n", run.sh: "#!/bin/sh\n", LEVEL: info, 1st-key: $(LEVEL), empty: ""}
  binaryData: {logo.bin: YmluYXJ5}
- {apiVersion: v1, kind: Secret, metadata: {name: secret}, stringData: {password: "pa$$word\n", tls.key: key, LEVEL: hidden}}
- apiVersion: v1
  kind: Service
  metadata: {name: my-db}
  spec: {ports: [{name: tcp-sql, port: 5432}, {name: stats, port: 8125, protocol: UDP}]}
- {apiVersion: v1, kind: Service, metadata: {name: peers}, spec: {clusterIP: None, ports: [{port: 1}]}}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: heavy}, handler: runc, overhead: {podFixed: {cpu: 125m, memory: 32Mi}}}

pods:
- metadata: {name: grafana}
  spec:
    securityContext: {runAsUser: 472, runAsGroup: 472, fsGroup: 472, runAsNonRoot: true}
    initContainers:
    - <<: *once
      command: [chown, -R, "472:472", /data]
      securityContext: {runAsUser: 0, runAsNonRoot: false, capabilities: {add: [CHOWN]}}
      volumeMounts: [{name: storage, mountPath: /data}]
    containers:
    - <<: *web
      securityContext: *restricted
      ports: [{name: http, containerPort: 8080}]
      readinessProbe: {httpGet: {port: http}, initialDelaySeconds: 3, timeoutSeconds: 10}
      env:
      - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
      - {name: PASSWORD, valueFrom: {secretKeyRef: {name: secret, key: password}}}
      volumeMounts:
      - {name: config, mountPath: /etc/grafana/grafana.ini, subPath: app.ini}
      - {name: nested, mountPath: /etc/grafana/provisioning/dashboards}
      - {name: provisioning, mountPath: /etc/grafana/provisioning/}
      - {name: storage, mountPath: /var/lib/grafana}
    volumes:
    - {name: config, configMap: {name: config}}
    - {name: provisioning, secret: {secretName: secret}}
    - {name: nested, emptyDir: {}}
    - {name: storage, emptyDir: {sizeLimit: 1Gi}}

- metadata: {name: postgresql}
  spec:
    hostname: db-0
    subdomain: peers
    automountServiceAccountToken: false
    securityContext: {fsGroup: 1001, fsGroupChangePolicy: OnRootMismatch, supplementalGroups: [5]}
    containers:
    - <<: *idle
      securityContext: {<<: *restricted, runAsUser: 1001, runAsGroup: 1001, seLinuxOptions: {}}
      resources: {requests: {cpu: 125m, memory: 128Mi, ephemeral-storage: 50Mi}, limits: {cpu: 500m, memory: 192Mi, ephemeral-storage: 1Gi}}
      volumeMounts:
      - {name: empty, mountPath: /tmp, subPath: tmp-dir}
      - {name: empty, mountPath: /opt/conf, subPath: app/conf-dir}
      - {name: shm, mountPath: /dev/shm}
      - {name: scripts, mountPath: /scripts}
      - {name: tls, mountPath: /certs, readOnly: true}
    volumes:
    - {name: empty, emptyDir: {}}
    - {name: shm, emptyDir: {medium: Memory}}
    - {name: scripts, configMap: {name: config, defaultMode: 0755}}
    - {name: tls, secret: {secretName: secret, items: [{key: tls.key, path: private/server.key, mode: 0400}]}}

- metadata: {name: ingress-nginx}
  spec:
    securityContext: {sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}, {name: net/ipv4/tcp_syncookies, value: "1"}]}
    containers:
    - <<: *idle
      args: [controller, --publish=$(NAMESPACE)/a, $$(NAMESPACE), $(UNKNOWN), $(MY_DB_SERVICE_HOST), "$(", "$$$"]
      env: [{name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]
      ports: [{containerPort: 80, hostPort: 8081}, {containerPort: 443, hostPort: 8443, protocol: UDP, hostIP: 127.0.0.1}]
      securityContext: {runAsUser: 101, capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}}
      resources: {requests: {cpu: 125m, memory: 90Mi}}
      lifecycle: {postStart: {exec: {command: ["true"]}}, preStop: {sleep: {seconds: 1}}}

- metadata: {name: node-exporter}
  spec:
    hostNetwork: true
    hostPID: true
    hostAliases: [{ip: 192.0.2.1, hostnames: [a, b]}]
    securityContext: {runAsUser: 65534, runAsGroup: 65534, fsGroup: 65534}
    containers:
    - <<: *idle
      env: [{name: IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}, {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
      volumeMounts:
      - {name: proc, mountPath: /host/proc, readOnly: true}
      - {name: sys, mountPath: /host/sys, readOnly: true, mountPropagation: HostToContainer}
    volumes: [{name: proc, hostPath: {path: /proc}}, {name: sys, hostPath: {path: /sys}}]

- metadata: {name: cilium}
  spec:
    hostNetwork: true
    hostIPC: true
    dnsPolicy: ClusterFirstWithHostNet
    priorityClassName: system-node-critical
    containers:
    - <<: *idle
      securityContext: {privileged: true, seccompProfile: {type: RuntimeDefault}}
      env: [{name: KUBERNETES_SERVICE_HOST, value: 192.0.2.2}, {name: GOMEMLIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory}}}]
      volumeMounts:
      - {name: run, mountPath: /run/cilium, mountPropagation: Bidirectional}
      - {name: lock, mountPath: /run/xtables.lock}
      - {name: untyped, mountPath: /untyped}
    volumes:
    - {name: run, hostPath: {path: /var/lib/kubelet-diff/run/cilium, type: DirectoryOrCreate}}
    - {name: lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
    - {name: untyped, hostPath: {path: /var/lib/kubelet-diff/untyped}}

- metadata: {name: fluent-bit}
  spec:
    dnsPolicy: Default
    enableServiceLinks: false
    containers:
    - <<: *idle
      workingDir: /fluent-bit
      env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      volumeMounts:
      - {name: logs, mountPath: /var/log, readOnly: true, recursiveReadOnly: IfPossible}
      - {name: state, mountPath: /state, subPathExpr: $(POD)/db}
      - {name: config, mountPath: fluent-bit/etc}
    volumes:
    - {name: logs, hostPath: {path: /var/log}}
    - {name: state, hostPath: {path: /var/lib/kubelet-diff/state, type: DirectoryOrCreate}}
    - {name: config, configMap: {name: config}}

- metadata: {name: istio, labels: {app: web, version: v1}, annotations: {status: "{\"a\": \"é\\\\\"}\n\t"}}
  spec:
    initContainers:
    - {<<: *once, securityContext: {capabilities: {add: [NET_ADMIN, NET_RAW], drop: [ALL]}}}
    - <<: *idle
      name: proxy
      restartPolicy: Always
      securityContext: {<<: *restricted, runAsUser: 1337, runAsGroup: 1337}
      resources: {requests: {cpu: 125m, memory: 128Mi}, limits: {cpu: 1500m, memory: 1Gi}}
      startupProbe: {exec: {command: ["true"]}, periodSeconds: 2, timeoutSeconds: 30}
      env:
      - {name: GOMAXPROCS, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
      - {name: APP, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
      - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
      volumeMounts: [{name: envoy, mountPath: /etc/proxy}, {name: info, mountPath: /etc/pod}, {name: token, mountPath: /tokens}]
    containers: [{<<: *idle, resources: {requests: {memory: 1G}}}]
    volumes:
    - {name: envoy, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
    - name: info
      downwardAPI:
        items:
        - {path: labels, fieldRef: {fieldPath: metadata.labels}}
        - {path: annotations, fieldRef: {fieldPath: metadata.annotations}}
        - {path: cpu, resourceFieldRef: {containerName: main, resource: limits.cpu, divisor: 1m}}
    - {name: token, projected: {sources: [{serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: token}}]}}

- metadata: {name: argocd}
  spec:
    securityContext: {runAsUser: 999, supplementalGroups: [7], supplementalGroupsPolicy: Strict}
    containers:
    - <<: *idle
      envFrom:
      - configMapRef: {name: config}
      - secretRef: {name: secret}
      - {prefix: APP_, configMapRef: {name: config}}
      - secretRef: {name: absent, optional: true}
      env:
      - {name: ABSENT, valueFrom: {configMapKeyRef: {name: config, key: absent, optional: true}}}
      - {name: LEVEL, value: $(LEVEL)-$(LATER)-$(MY_DB_PORT)}
      - {name: LATER}
      volumeMounts: [{name: absent, mountPath: /absent}, {name: partial, mountPath: /partial}, {name: all, mountPath: /all}]
    volumes:
    - {name: absent, secret: {secretName: absent, optional: true}}
    - {name: partial, configMap: {name: config, optional: true, items: [{key: absent, path: a}, {key: LEVEL, path: b/c}]}}
    - {name: all, projected: {defaultMode: 0440, sources: [{configMap: {name: config}}, {secret: {name: secret}}]}}
    - {name: unused, emptyDir: {}}

- metadata: {name: vault}
  spec:
    shareProcessNamespace: true
    subdomain: peers
    setHostnameAsFQDN: true
    hostAliases: [{ip: 192.0.2.1, hostnames: [a, b]}]
    dnsConfig: {nameservers: [192.0.2.53], searches: [corp.example], options: [{name: ndots, value: "2"}]}
    resources: {limits: {cpu: 500m, memory: 256Mi}, requests: {cpu: 125m}}
    containers:
    - {<<: *idle, stdin: true, tty: true, securityContext: {runAsGroup: 1000, capabilities: {add: [IPC_LOCK]}}}
    - <<: *idle
      name: agent
      terminationMessagePath: /tmp/message
      env: [{name: LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}]

- metadata: {name: kata}
  spec: {runtimeClassName: heavy, hostnameOverride: other.example, containers: [{<<: *idle, resources: *fixed}]}

- metadata: {name: buildkit}
  spec:
    hostUsers: false
    containers: [{<<: *idle, securityContext: {procMount: Unmasked}, volumeMounts: [{name: cache, mountPath: /cache}]}]
    volumes: [{name: cache, emptyDir: {}}]

- metadata: {name: load-balanced, annotations: {until: ReadinessGatesNotReady}}
  spec: {readinessGates: [{conditionType: example.com/registered}], containers: [*idle]}

- metadata: {name: hook, annotations: {until: Succeeded}}
  spec:
    restartPolicy: Never
    initContainers: [{<<: *idle, name: sidecar, restartPolicy: Always}]
    containers: [{<<: *idle, command: [sh, -c, "sleep 2; echo done >/dev/termination-log"], resources: *fixed}]

- metadata: {name: migration}
  spec:
    restartPolicy: Never
    initContainers: [{<<: *once, command: [sh, -c, "echo no database; exit 3"], terminationMessagePolicy: FallbackToLogsOnError}]
    containers: [*idle]

- metadata: {name: restarted, annotations: {until: '"restartCount": 1'}}
  spec:
    containers:
    - &flaky {<<: *idle, command: [sh, -c, "mkdir /s/ran 2>&- && sleep 3 && exit 42; exec sleep 1d"], volumeMounts: [{name: s, mountPath: /s}]}
    volumes: [{name: s, emptyDir: {}}]

- metadata: {name: trainer, annotations: {until: '"restartCount": 1'}}
  spec:
    restartPolicy: Never
    initContainers: [*once]
    containers:
    - {<<: *flaky, restartPolicy: Never, restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]}
    volumes: [{name: s, emptyDir: {}}]

- metadata: {name: missing-key, annotations: {until: CreateContainerConfigError}}
  spec: {containers: [{<<: *idle, env: [{name: A, valueFrom: {secretKeyRef: {name: secret, key: absent}}}]}]}

- metadata: {name: root-image, annotations: {until: CreateContainerConfigError}}
  spec: {containers: [{<<: *idle, securityContext: {runAsNonRoot: true}}]}

- metadata: {name: missing-image, annotations: {until: ErrImageNeverPull}}
  spec: {containers: [{<<: *idle, image: "REGISTRY/absent:1", imagePullPolicy: Never}]}

- metadata: {name: rejected}
  spec: {securityContext: {sysctls: [{name: net.core.somaxconn, value: "1024"}]}, containers: [*idle]}
