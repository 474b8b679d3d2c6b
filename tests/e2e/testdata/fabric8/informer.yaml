apiVersion: v1
kind: Pod
metadata: {name: informer}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  containers:
  - name: informer
    image: $IMAGE
    command: [/opt/runtime/bin/java, "-XX:TieredStopAtLevel=1", -cp, "/opt:/opt/*", Informer]
    volumeMounts:
    - {name: classes, mountPath: /opt, readOnly: true}
    # The Java runtime comes from the host's JDK, so it needs the host's C library.
    - {name: lib, mountPath: /usr/lib, readOnly: true}
    - {name: lib, mountPath: /lib, readOnly: true}
    - {name: lib64, mountPath: /lib64, readOnly: true}
  volumes:
  - {name: classes, hostPath: {path: $CLASSES}}
  - {name: lib, hostPath: {path: /usr/lib}}
  - {name: lib64, hostPath: {path: /usr/lib64}}
